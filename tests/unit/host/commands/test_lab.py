"""Tests for `shoal lab`: invalid arguments, the check of a history file, and a short run with a real node."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import psutil
import pytest

from shoal_host.lab.cluster import LabNode
from shoal_host.lab.recorder import (
    FaultRecord,
    FinalEventRecord,
    OperationRecord,
    Recorder,
    ReplacementRecord,
    RunRecord,
    ViolationRecord,
)
from shoal_host.lab.rounds import HandlerCall, RoundRecord, StreamHistory
from tests.support.fixtures.cli import run
from tests.support.fixtures.histories import append, read_all, stored
from tests.support.waiting import containing, eventually

A = ("a", 0, 1)


@pytest.fixture
def history(tmp_path):
    """Returns a function that writes a `shoal lab` history file from operations and the store's final events."""

    def write(operations, final, others=()):
        with Recorder(tmp_path / "h") as recorder:
            recorder.add(RunRecord(7, 1, 10, (), "proxies"))
            recorder.add(FaultRecord("none", "", ("none",), 0, 1000, 1000))
            for operation in operations:
                recorder.add(OperationRecord(operation))
            for event in final:
                recorder.add(FinalEventRecord(event))
            for line in others:
                recorder.add(line)
        return str(tmp_path / "h")

    return write


def test_a_clean_history_is_reported_as_clean(history) -> None:
    result = run("lab", "--check", history([append(1, 0, 10, A)], stored(A)))
    assert result.exit_code == 0
    assert result.stdout.startswith(
        "Passed: no violations in 0 s, with 0 faults on 1 node.\nThe lab checked:"
    )
    assert "applied" not in result.stdout
    assert "seed 7, 1 nodes" in result.stdout
    assert "no node was replaced" in result.stdout


def test_the_report_says_under_which_conditions_nodes_were_replaced(history) -> None:
    replaced = [
        ReplacementRecord("n1", "n4", copied=False, later_leader=False),
        ReplacementRecord("n2", "n2", copied=False, later_leader=True),
        ReplacementRecord("n3", "n6", copied=True, later_leader=True),
    ]
    result = run("lab", "--check", history([append(1, 0, 10, A)], stored(A), replaced))
    assert (
        "3 nodes replaced: 1 under the old name, 2 from the whole log, 1 from a copy of the databases, "
        "2 under a leader that joined later"
    ) in result.stdout


def test_the_report_shows_what_the_ordered_consumer_has_exercised(history) -> None:
    stream = StreamHistory(1, [HandlerCall(0, failed=True), HandlerCall(0)])
    result = run(
        "lab", "--check", history([append(1, 0, 10, A)], stored(A), [RoundRecord("r", {"s": stream})])
    )
    assert result.exit_code == 0
    assert "ordered consumer: 1 events, 1 failures" in result.stdout
    assert "The ordered consumer met no replay" in result.stdout


def test_the_last_lines_of_a_program_are_shown_as_text(history) -> None:
    ended = ViolationRecord("it ended. Its last lines:\nTraceback\n\x1b[2JKeyError")
    result = run("lab", "--check", history([append(1, 0, 10, A)], stored(A), [ended]))
    assert (result.exit_code, result.stdout[:19]) == (1, "Failed: 1 violation")
    assert "WRONG: it ended. Its last lines:\n    Traceback\n    \\x1b[2JKeyError\n" in result.stdout


def test_violations_are_reported_with_exit_code_1(history) -> None:
    path = history([append(1, 0, 10, A), read_all(2, 20, 30, 0)], [])
    result = run("lab", "--check", path)
    assert result.exit_code == 1
    assert "WRONG: event a was acknowledged to #1 of c1" in result.stdout
    as_json = run("lab", "--check", path, "--json")
    assert as_json.exit_code == 1
    report = json.loads(as_json.stdout)
    assert not report["ok"]
    assert len(report["violations"]) == 1
    assert report["faults"][0]["acked"] == 1


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (("--nodes", "1", "--faults", "cut"), "cut is a fault between nodes, use --nodes 3"),
        (("--jetstream", "--network", "namespaces"), "--jetstream works only with --network proxies"),
        (("--nodes", "1", "--faults", "replace"), "use --nodes 3"),
        (("--faults", "fire"), "'fire' is not one of kill, pause"),
        (("--nodes", "1", "--minutes", "0.1"), "5 kinds of faults need at least"),
        (("--check", "nowhere"), "does not exist"),
        (("--check", __file__, "--run", "true"), "--run cannot be used with --check"),
    ],
)
def test_invalid_options_are_refused(arguments, advice, tmp_path) -> None:
    result = run("lab", "--data-dir", str(tmp_path / "lab"), *arguments)
    assert result.exit_code == 2
    assert advice in result.stderr
    assert not (tmp_path / "lab").exists()


def test_a_directory_that_is_not_empty_is_refused_and_unchanged(tmp_path) -> None:
    (tmp_path / "mine").write_text("x")
    result = run("lab", "--nodes", "1", "--data-dir", str(tmp_path))
    assert result.exit_code == 2
    assert "is not empty" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["mine"]


@pytest.mark.slow_sampled
@pytest.mark.parametrize(
    ("faults", "minutes"), [("kill", "0.09"), ("kill,pause,slow-disk,full-disk", "0.24")]
)
def test_a_real_node_under_faults_keeps_its_promises(
    tmp_path: Path, faults: str, minutes: str, monkeypatch
) -> None:
    """An end-to-end run of the fault-injection lab, with real processes."""
    directory = tmp_path / "lab"
    set_disk_faults = LabNode.set_disk_faults

    async def until_it_shows(node, disk):
        """Keep the disk full until an append is refused. On a busy machine, the allocated space lasts long."""
        await set_disk_faults(node, disk)
        if disk.full:
            await eventually(
                lambda: asyncio.to_thread((directory / "history.ndjson").read_bytes), containing(b"disk-full")
            )

    monkeypatch.setattr(LabNode, "set_disk_faults", until_it_shows)
    result = run(
        *("lab", "--nodes", "1", "--faults", faults, "--minutes", minutes, "--seed", "4", "--clients", "20"),
        *("--data-dir", str(directory), "--json"),
    )
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["ok"]
    assert report["violations"] == []
    assert {row["fault"] for row in report["faults"]} == {"none", *faults.split(",")}
    assert all(row["operations"] and row["acked"] for row in report["faults"])
    assert ("append: not-applied, disk-full" in report["outcomes"]) is ("full-disk" in faults)
    assert report["acked"] > 100
    assert report["elections"] >= 1
    assert report["ordered"]["events"] > 0
    assert (directory / "n1.log").exists()
    assert "kill at n1" in result.stderr
    assert [child for child in psutil.Process().children() if "shoal_host.lab.node" in child.cmdline()] == []
    again = run("lab", "--check", str(directory / "history.ndjson"), "--json")
    assert json.loads(again.stdout)["faults"] == report["faults"]
    assert json.loads(again.stdout)["ordered"] == report["ordered"]
