"""The event store is complete without its features. The contract's server with small pages has none either."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

import shoal
from tests.contract.appends.test_appending import (
    test_the_result_has_the_versions_and_the_position_of_the_events as appending,
)
from tests.contract.reads.test_reading import test_an_event_is_read_back_with_all_its_fields as reading
from tests.contract.reads.test_snapshots import test_save_and_load as snapshots
from tests.contract.reads.test_tailing import test_a_tail_yields_stored_events_and_then_new_ones as tailing
from tests.contract.subscriptions.test_settling import (
    test_the_checkpoint_advances_only_over_settled_events as settling,
)
from tests.support.processes.shoald import READY_S, STOP_S, clean_environ

ROOT = Path(__file__).parents[3]
WITHOUT_FEATURES = "tests.support.processes.without_features"
SAMPLE = (appending, reading, snapshots, tailing, settling)


@pytest.mark.slow
async def test_shoald_passes_a_sample_of_the_contract_and_loads_no_feature(tmp_path: Path) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", WITHOUT_FEATURES, "--data-dir", str(tmp_path), "--listen", "127.0.0.1:0"),
        cwd=ROOT,
        env=clean_environ() | {"SHOAL_LOG_FORMAT": "json", "SHOAL_STORAGE_RESERVE_BYTES": "0"},
        stdout=subprocess.PIPE,
    )
    try:
        (url,) = json.loads(await asyncio.wait_for(process.stdout.readline(), READY_S))["urls"]
        async with aiohttp.ClientSession(url) as session:
            for number, case in enumerate(SAMPLE):
                async with session.put(f"/v1/stores/case-{number}", raise_for_status=True):
                    pass
                async with shoal.connect(url, store=f"case-{number}") as store:
                    await case(store)
            for path in ("/metrics", "/v1/health", "/openapi.json"):
                async with session.get(path) as response:
                    assert response.status == 200, path
            for path in (
                "/",
                "/ping",
                "/v1/dashboard",
                "/v1/alarms",
                "/v1/inputs",
                "/v1/device",
                "/v1/mp/devices",
            ):
                async with session.get(path) as response:
                    assert (await response.json())["detail"].startswith("nothing is at"), path
        process.terminate()
        printed, _ = await asyncio.wait_for(process.communicate(), STOP_S)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    assert process.returncode == 0
    loaded = printed.decode().split()
    assert "shoal.node.node" in loaded
    beyond_the_core = ("shoal.features", "shoal.firmware", "shoal.outbound", "paho")
    assert [name for name in loaded if name.startswith(beyond_the_core)] == []
