"""Tests how many messages an MQTT input connector stores when nodes or the broker are killed at random."""

from __future__ import annotations

import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.processes.shoald import running
from tests.support.servers.mosquitto import Mosquitto
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import equal_to, eventually_sync

PATIENCE_S = 90

pytestmark = pytest.mark.slow

PER_ROUND = 600


def stored(node):
    numbers, after = [], 0
    while events := node.call("GET", f"/v1/events?after={after}&limit=5000")["events"]:
        numbers += [each["data"]["value"] for each in events if each["stream_id"].startswith("home/")]
        after = events[-1]["position"]
    return numbers


@pytest.mark.parametrize(
    ("victim", "rounds", "gather_ms", "items"),
    [
        ("node", 1, 0, 0),
        ("node", 1, 1_000, 0),
        ("node", 1, 0, 5),
        pytest.param("leader", 4, 0, 5, marks=pytest.mark.soak),
        *(
            pytest.param(each, 4, gather_ms, 0, marks=pytest.mark.soak)
            for each in ("node", "leader", "broker")
            for gather_ms in (0, 1_000)
        ),
    ],
)
def test_no_message_is_lost_or_reordered(tmp_path, victim, rounds, gather_ms, items):
    chance = random.Random(FIRST_SEED)
    names = ("a", "b", "c") if victim == "leader" else ("a",)
    with closing(Mosquitto()) as broker, running(tmp_path, *names) as nodes, ThreadPoolExecutor(1) as pool:
        broker.start("persistence true")

        def status():
            return nodes[0].call("GET", "/v1/inputs")["inputs"][0]["status"]

        definition = {"url": broker.url, "topics": ["t/+"], "gather_ms": gather_ms}
        if items:
            definition["stream_template"] = "home/{data.*.id}"
        eventually_sync(
            lambda: nodes[0].call("PUT", "/v1/inputs/home", definition),
            ignoring=OSError,
            timeout_s=PATIENCE_S,
        )
        eventually_sync(
            lambda: status()["state"], equal_to("running"), ignoring=OSError, timeout_s=PATIENCE_S
        )
        for first in range(0, rounds * PER_ROUND, PER_ROUND):
            leader = nodes[0]
            if victim == "leader":
                leader = eventually_sync(
                    lambda: next(
                        (n for n in nodes if n.call("GET", "/v1/cluster")["leader"] == n.name), None
                    ),
                    ignoring=OSError,
                    timeout_s=PATIENCE_S,
                )
            messages = [(f"t/{n % 7}", str(n)) for n in range(first, first + PER_ROUND)]
            if items:
                readings = [{"id": topic, "value": int(number)} for topic, number in messages]
                messages = [
                    ("t/all", json.dumps(readings[at : at + items])) for at in range(0, PER_ROUND, items)
                ]
            publishing = pool.submit(broker.publish_all, messages)
            if victim == "broker":
                publishing.result()
                broker.process.terminate()  # With SIGKILL, Mosquitto itself would lose what it has not saved.
                broker.process.wait()
                broker.start("persistence true")
            else:
                moment = first + chance.randrange(20, PER_ROUND // 2)
                eventually_sync(
                    lambda moment=moment: nodes[0].call("GET", "/v1/events?limit=1")["head"] > moment,
                    ignoring=OSError,
                    timeout_s=PATIENCE_S,
                )
                leader.kill()
                leader.start()
                publishing.result()
        numbers = eventually_sync(
            lambda: rounds * PER_ROUND - 1 in (found := stored(nodes[0])) and found,
            ignoring=OSError,
            timeout_s=PATIENCE_S,
        )
    assert [*dict.fromkeys(numbers)] == [*range(rounds * PER_ROUND)]
    if items:  # A message that is stored twice has all its items both times.
        assert len(numbers) % items == 0
    assert len(numbers) <= (rounds + 1) * PER_ROUND
