"""What clients need that are generated from the OpenAPI document."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import running

PROGRAM = """
import sys
from generated import Client
from generated.api.default import get_v1_events, get_v1_streams_stream_id, post_v1_streams_stream_id
from generated.models import SentEvent

client = Client(sys.argv[1])
events = [SentEvent(event_type=name, data={"cents": 1}) for name in ("placed", "paid", "shipped")]
print(post_v1_streams_stream_id.sync("shop/1", client=client, body=events, expected_version=-1).version)
print(len(get_v1_streams_stream_id.sync("shop/1", client=client).events))
print(*(each.event_type for each in get_v1_events.sync(client=client, types=["placed", "shipped"]).events))
"""


async def test_only_a_list_may_repeat_its_parameter(tmp_path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("s", *({"event_type": name, "data": 1} for name in "abcd"))
        page = (await node.call("GET", "/v1/events?types=a&types=c,d")).json
        assert [each["event_type"] for each in page["events"]] == ["a", "c", "d"]
        assert (await node.call("GET", "/v1/events?limit=1&limit=2")).status == 400


@pytest.mark.slow
def test_a_client_from_openapi_python_client_appends_and_reads(tmp_path, monkeypatch) -> None:
    def python(*arguments: str) -> str:
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, text=True)

    monkeypatch.delenv("SSL_CERT_FILE")  # httpx refuses the empty file with which the tests trust nobody.
    (tmp_path / "config.json").write_text('{"post_hooks": [], "http_timeout": 120}')
    with running(tmp_path, "shop") as (node,):
        options = ("--meta", "none", "--config", "config.json", "--output-path", "generated")
        python("-m", "openapi_python_client", "generate", "--url", f"{node.url}/openapi.json", *options)
        assert python("-c", PROGRAM, node.url).splitlines() == ["2", "3", "placed shipped"]
