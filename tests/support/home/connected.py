"""Sets up a node for the simulated home with the commands that a user would type."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from operator import not_
from pathlib import Path

import shoal.sync
from tests.support.processes.shoald import BlockingNode, clean_environ, running
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually_sync
from tools.simulated_home.house import INPUT, Home, stream_of


def command(node: BlockingNode, *arguments: str) -> str:
    words = [sys.executable, "-m", "shoal_host.cli", *arguments, "--url", node.url]
    done = subprocess.run(words, env=clean_environ(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def _import_history(home: Home, node: BlockingNode, file: Path) -> None:
    node.call("PUT", "/v1/stores/earlier")
    with shoal.sync.connect(node.url, store="earlier", timeout_ms=60_000) as earlier:
        home.record_history(earlier)
    command(node, "export", str(file), "--store", "earlier")
    node.call("DELETE", "/v1/stores/earlier")
    command(node, "import", str(file))


def _await_readings(home: Home, node: BlockingNode, since: float) -> None:
    """Wait until each sensor has a new reading and its device's name, which may be saved a moment later."""
    names = {stream_of(sensor): device.name for device in home.devices for sensor in device.sensors}

    def missing() -> set[tuple[str, str]]:
        streams = node.call("GET", "/v1/latest?limit=200")["streams"]
        return names.items() - {
            (each["stream_id"], each.get("device")) for each in streams if each["epoch_us"] >= since * 1e6
        }

    eventually_sync(missing, not_)


@contextmanager
def connected(home: Home, directory: Path) -> Iterator[tuple[BlockingNode, Mosquitto]]:
    """Run a node and a broker, import the home's history, add the input, and store a reading of each sensor."""
    with running(directory, "home") as (node,), closing(Mosquitto()) as broker:
        broker.start()
        broker.publish_all(home.retained(), retain=True)
        _import_history(home, node, directory / "history.jsonl")
        command(node, "input", "set", INPUT, broker.url, "--discover")
        now = time.time()
        # The noise goes first, so that the input has seen it once the readings are stored.
        broker.publish_all(home.noise() + home.readings(now))
        _await_readings(home, node, now)
        yield node, broker
