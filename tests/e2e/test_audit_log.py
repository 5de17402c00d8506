"""Real nodes log each change once, whichever of them got the request."""

from __future__ import annotations

import re

import pytest

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from tests.support.processes.owner import Owner
from tests.support.processes.shoald import running
from tests.support.waiting import eventually_sync

pytestmark = pytest.mark.slow


def audited(node) -> list[str]:
    """Return the lines since the node's last start."""
    lines = [each["message"] for each in node.call("GET", "/v1/log")["lines"]]
    return [each for each in lines if re.match(r"store \w+: (deleted|reset|dropped|changed)", each)]


@pytest.mark.parametrize("names", ["a", "abc"])
def test_each_change_is_logged_and_a_restart_logs_none_again(tmp_path, names) -> None:
    (config := tmp_path / "node.toml").write_text("[storage]\ncommit_interval_ms = 3_600_000\n")
    with running(tmp_path, *names) as nodes:
        for node in nodes:
            node.kill()
            node._command += ["--config", str(config)]  # so that a restart has to replay the journal
            node.start()
        owner = Owner(tmp_path, nodes)
        eventually_sync(
            lambda: owner.run("shoal append a t 1 && shoal subscribe mails a --count 1", (0, 4, 5))
        )
        for number, node in enumerate(nodes):
            # This comes first, because it commits the databases.
            node.call("PUT", f"/v1/stores/shop{number}")
            node.call("DELETE", f"/v1/stores/shop{number}")
            node.call("POST", f"/v1/streams/s{number}", [{"event_type": "t", "data": 1}])
            node.call("DELETE", f"/v1/streams/s{number}")
            # Lines that differ only in numbers usually count as repeats.
            for _ in range(6):
                node.call("POST", "/v1/subscriptions/mails/reset", {"to": "beginning"})
        lines = [each for node in nodes for each in audited(node)]
        for number in range(len(nodes)):
            assert lines.count(f"store main: deleted stream 's{number}', with versions 0 to 0") == 1
            assert lines.count(f"store shop{number}: dropped the store at position 0") == 1
        assert sum("reset subscription" in each for each in lines) == 6 * len(nodes)
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start()
        for node in nodes:
            assert eventually_sync(lambda node=node: node.call("GET", "/v1/streams/a"), ignoring=OSError)
            assert audited(node) == []


def test_the_summary_is_logged_when_the_store_closes(tmp_path, caplog) -> None:
    caplog.set_level("INFO", "shoal.audit")
    with shoal.sync.open(data_dir=tmp_path) as store:
        for _ in range(12):
            store.streams.append("a", ANY_VERSION, [NewEvent("t", {})])
            store.streams.delete("a")
    assert caplog.messages[10:] == ["2 more soft deletes in the last minute, beginning with 'a' in main"]
