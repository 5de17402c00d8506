"""The alarms of a store share the queue of a phone, but not that of a program."""

from __future__ import annotations

import pytest

from tests.support.fixtures.alarms import HOT, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import equal_to, eventually

FROST = {"kind": "value", "field": "celsius", "below": 3}


@pytest.fixture(autouse=True)
def hurried(monkeypatch):
    hurry(monkeypatch)


async def test_a_phone_gets_one_message_for_all_that_waits_and_a_program_one_for_each(tmp_path):
    async with webhook() as phone, webhook() as program, running_node(tmp_path) as node:
        phone.status = 503
        for name, condition in (("hot", HOT), ("frost", FROST), ("gone", FROST)):
            await set_alarm(node, name, condition, phone.as_phone, program.url)
        await measure(node, "oven", 40)
        await shown(node, "hot", "delivery_error")
        await measure(node, "oven", 20)
        await measure(node, "shed", 0)
        await eventually(lambda: len(program.attempts), equal_to(4))
        await node.call("DELETE", "/v1/alarms/gone")
        await set_alarm(node, "hot", HOT, program.url, phone.as_phone, for_ms=1)
        phone.status = 200
        assert await phone.next() == "[firing] hot: celsius in oven is 40, above 30"
        assert (await phone.next()).splitlines() == [
            "[firing] frost; [over] hot: 2 notifications",
            "[firing] frost: celsius in shed is 0, below 3",
            "[over] hot: celsius in oven is 20",
        ]
        assert phone.attempts[0]["subject"] == "oven"
        assert {each["subject"] for each in program.attempts} == {"oven", "shed"}


@pytest.mark.parametrize("status", [503, 400])
async def test_a_group_keeps_its_id_and_content_through_news_and_a_restart(tmp_path, status):
    async with webhook() as phone:
        phone.status = status
        async with running_node(tmp_path) as node:
            for stream in ("oven", "kiln"):
                await measure(node, stream, 40)
            await set_alarm(node, "hot", HOT, phone.as_phone)
            await eventually(lambda: phone.attempts)
            await measure(node, "shed", 0)
            await set_alarm(node, "frost", FROST, phone.as_phone)
        phone.status = 200
        async with running_node(tmp_path):
            assert (await phone.next()).startswith("[firing] hot: 2 notifications\n")
            while "frost" not in await phone.next():
                pass
        first, *retries = (each for each in phone.attempts if "oven" in each["text"])
        assert retries == [first] * max(1, len(retries))
