"""Tests the agent's mDNS and its repair port, which admins use while the node is down. All sockets are on loopback."""

import asyncio
import os
import socket
from functools import partial
from random import Random

import aiohttp
import pytest
from zeroconf import DNSIncoming, DNSOutgoing, DNSQuestion

from shoal.firmware.status import REPAIR_PORT
from shoal.security.tokens import TokenFile
from shoal_device import mdns
from shoal_device.api import DeviceApi
from shoal_device.repair import GRACE_S, RepairPort
from shoal_device.updates.rauc import RaucEngine
from shoal_device.updates.service import UpdateService
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.tokens import add, revoke
from tests.support.waiting import eventually

HOST = socket.inet_ntoa(b"\x7f" + os.getpid().to_bytes(3))
"""A loopback address unique to this test process, because parallel tests all use the same fixed port."""


async def ask(token=""):
    async with aiohttp.request(
        "GET", f"http://{HOST}:{REPAIR_PORT}/v1/device", headers={"Authorization": f"Bearer {token}"}
    ) as response:
        return response.status, (await response.json()).get("detail")


async def test_the_repair_port_listens_only_when_needed_and_only_to_admins(tmp_path):
    paths = await asyncio.to_thread(board_paths, tmp_path)
    paths.store_config.write_text(f'listen = "{HOST}:1"\n')
    port, tokens = (
        RepairPort(paths, DeviceApi(paths, UpdateService(paths, RaucEngine)).handle, print),
        TokenFile(paths.store),
    )
    waiting = publish(paths, store_ready=False)
    await port.update(waiting, 0)
    with pytest.raises(aiohttp.ClientConnectorError):
        await ask()
    await port.update(waiting, GRACE_S)
    assert await ask() == (401, "This board needs repair because its store does not become ready.")
    for role, streams, expected in (("append", [], 403), ("admin", ["a"], 403), ("admin", [], 200)):
        token = await asyncio.to_thread(tokens.add, role, streams=streams)
        # Tokens are cached briefly.
        status, *_ = await eventually(partial(ask, token), lambda response: response[0] != 401)
        assert status == expected
    revoked = await add(paths.store, "admin")
    await eventually(partial(ask, revoked), lambda response: response[0] == 200)
    reader, writer = await asyncio.open_connection(HOST, REPAIR_PORT)
    head = f"PUT /v1/device/bundles/{'0' * 64} HTTP/1.1\r\nHost: board\r\nAuthorization: Bearer {revoked}\r\n"
    writer.write(f"{head}Content-Length: 9\r\nExpect: 100-continue\r\n\r\n".encode())
    await reader.readuntil(b"100 Continue\r\n\r\n")
    await revoke(paths.store, revoked)
    assert b" 401 " in await reader.readline()
    writer.close()
    await port.update(publish(paths), 100)
    with pytest.raises(aiohttp.ClientConnectorError):
        await ask()
    paths.store_config.write_text(f'listen = "{HOST}:1"\nhttp.tls_cert = "lost"\nhttp.tls_key = "lost"\n')
    await port.update(publish(paths, repair=True), 101)
    assert (await ask(token))[0] == 401
    await port.close()


async def test_a_node_without_an_agent_reports_that(tmp_path):
    async with running_node(tmp_path / "data") as node:
        response = await node.call("GET", "/v1/device")
        assert (response.status, "has no agent" in response.json["detail"]) == (404, True)


def query(*names):
    outgoing = DNSOutgoing(0, multicast=False, id_=7)
    for name in names:
        outgoing.add_question(DNSQuestion(name, 1, 1))
    return outgoing.packets()[0]


async def test_mdns_responds_with_the_current_address():
    node = f"Barn{os.getpid()}"
    responder, loop = mdns.MdnsResponder(node, print), asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.bind(("127.0.0.1", 0))
        client.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        for address in ("127.0.0.2", "127.0.0.3"):
            await responder.update({mdns.Interface("lo", socket.if_nametoindex("lo"), (address,))})
            client.sendto(query("other.local.", f"{node.upper()}.local."), mdns.GROUP)
            response = DNSIncoming(await loop.sock_recv(client, 1500))
            assert (response.id, response.answers()[0].address) == (7, socket.inet_aton(address))
    await responder.update(set())


def test_mdns_ignores_other_names_and_damaged_packets():
    random, name = Random(1), mdns.encode_name("barn")
    for _ in range(3000):
        packet = bytearray(query("shed.local.", "house.local."))
        packet[random.randrange(len(packet))] = random.randrange(256)
        assert mdns.question_about(name, bytes(packet[: random.randrange(80)])) is None
