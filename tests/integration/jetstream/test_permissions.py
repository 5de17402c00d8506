"""Nodes work with exactly the NATS permissions that the manual lists."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import pytest

from shoal.jetstream.streams import stream_state
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.servers.nats_credentials import make_tls

MANUAL = Path(__file__).parents[3] / "docs" / "scale.md"


async def test_the_documented_permissions_are_exact_and_the_password_is_never_shown(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    permissions = re.search(r"^permissions: \{.*?^\}", MANUAL.read_text(), re.MULTILINE | re.DOTALL)[0]
    tls = make_tls(tmp_path)
    users = f"authorization {{ users: [{{user: shoal, password: hunter2, {permissions}}}] }}"
    with nats_servers(tmp_path, settings=f"trace: true\n{tls.settings}{users}") as nats:
        async with jetstream_cluster(
            tmp_path, [nats.urls[0].replace("nats://", "tls://shoal:hunter2@")]
        ) as cluster:
            cluster.settings |= {"cluster_id": None, "nats.sync_interval": None, "nats.ca_file": tls.ca_file}
            first = await cluster.start("n1")
            # Making a third database copy deletes the oldest one from NATS, which exercises the permission to delete.
            for number in range(3):
                assert (await first.http.append("s", number)).status == 201
                await first.node._copies.make()
            assert (await stream_state(first.node._connection)).first_seq > 1
            second = (await cluster.start("n2")).http
            assert (await second.append("s", 3)).status == 201
            assert (await second.call("PUT", "/v1/subscriptions/all", {"type": "all"})).status == 201
            assert (await second.call("POST", "/v1/subscriptions/all/pull", {"count": 1})).json["events"]
            await cluster.stop("n1")
            restarted = (await cluster.start("n1")).http
            assert (
                len((await restarted.call("GET", "/v1/streams/s?consistency=linearizable")).json["events"])
                == 4
            )
            shown = [(await second.call("GET", f"/v1/{path}")).json for path in ("health", "info", "cluster")]
    trace = nats.servers[0].log.read_text(errors="replace")
    assert "Violation" not in trace
    for operation, subjects in zip(("H?PUB", "SUB"), permissions.split("subscribe:"), strict=True):
        for subject in re.findall(r'"(.+?)"', subjects):
            pattern = re.escape(subject).replace(r"\*", r"[^. ]+").replace(">", r"\S+")
            only_after_faults = "MSG.GET" in subject
            assert only_after_faults or re.search(rf"<<- \[{operation} {pattern} ", trace), (
                f"{subject} is not needed"
            )
    assert "sync_interval: always" in str(shown[0]["problems"])
    assert "hunter2" not in f"{shown} {caplog.text}"
