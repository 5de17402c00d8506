"""Tests that a rule of a broker or of another shoal parks the events that it forbids, and blocks no others."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from tests.support.fakes.output_target import set_output, until_status
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures import tokens
from tests.support.fixtures.http_node import running_node
from tests.support.servers.mosquitto import Mosquitto

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]


async def check_that_only_the_forbidden_stream_is_parked(server, url, remedy):
    await server.append("forbidden", 1, 2, 3)
    await set_output(server, url)
    assert remedy in (await until_status(server, state="failing", lag=3, parked=0))["last_error"]
    await server.append("allowed", 4)
    await until_status(server, state="running", lag=0, parked=3, transferred=1)
    await server.call("DELETE", "/v1/outputs/out")


async def test_a_topic_that_the_broker_denies(server):
    with closing(Mosquitto()) as broker:
        (broker.directory / "acl").write_text("topic readwrite shoal/allowed\n")
        await asyncio.to_thread(broker.start, "acl_file acl")
        await check_that_only_the_forbidden_stream_is_parked(server, broker.url, "allow this user")


async def test_a_message_at_which_the_broker_hangs_up(server):
    async def broker(reader, writer):
        await reader.read(1000)
        writer.write(b"\x20\x03\0\0\0")
        while (packet := await reader.read(10_000)) and b"forbidden" not in packet:
            if number := packet.partition(b"shoal/allowed")[2][:2]:
                writer.write(b"\x40\x02" + number)

    async with tcp_server(broker) as port:
        await check_that_only_the_forbidden_stream_is_parked(server, f"mqtt://127.0.0.1:{port}", "size limit")


async def test_a_stream_that_the_token_does_not_cover(server, tmp_path):
    token = await tokens.add(tmp_path, "append", ["allowed"])
    async with running_node(tmp_path) as central:
        url = central.url.replace("http://", f"shoal+http://{token}@")
        await check_that_only_the_forbidden_stream_is_parked(server, url, "--prefix")
