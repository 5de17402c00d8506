"""Tests for the parts of the command line that need no node, such as help, parsing and exit codes."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import unicodedata
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
import psutil
import pytest

from shoal import errors
from shoal.peers.known_peers import KnownPeer, save_peers
from shoal.types import Event, NewEvent
from shoal_host.arguments.options import Target
from shoal_host.group import COMMANDS as TOP_COMMANDS
from shoal_host.group import SECTIONS
from shoal_host.local.children import Child
from shoal_host.local.node import ProcessExited, require_free
from shoal_host.terminal.exits import exit_code, one_line
from shoal_host.terminal.output import print_json
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.reading_line import reading_line
from tests.support.fixtures.cli import COMMANDS, Recorder, run
from tests.support.fixtures.table_imports import Pipe
from tests.support.processes.shoald import has_exited
from tests.support.waiting import eventually_sync


def examples(command: click.Command) -> list[str]:
    """The lines of the command's examples."""
    _, found, text = (command.epilog or "").partition("Example")
    return [line.strip() for line in text.splitlines()[1:] if line.strip()] if found else []


@pytest.mark.parametrize("names", COMMANDS, ids=" ".join)
def test_every_command_has_help_for_itself_and_for_each_option(names: tuple[str, ...]) -> None:
    command = COMMANDS[names]
    assert command.help
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, parameter.name
    assert names == ("bench",) or run(*names, "--help").exit_code == 0


@pytest.mark.parametrize("names", COMMANDS, ids=" ".join)
def test_every_command_has_an_example_with_options_it_knows(names: tuple[str, ...]) -> None:
    lines = examples(COMMANDS[names])
    assert any(line.startswith(" ".join(("shoal", *names))) for line in lines)
    known = {text for parameter in COMMANDS[names].params for text in parameter.opts}
    for line in lines:
        words = shlex.split(line.replace("$(", " ").replace(")", " ").split(" | jq")[0])
        assert {word for word in words if word.startswith("--")} <= known | {"--json"}, line


def _all_errors(kind: type[errors.ShoalError] = errors.ShoalError) -> Iterator[type[errors.ShoalError]]:
    if kind.__module__ == errors.__name__:
        yield kind
        for below in kind.__subclasses__():
            yield from _all_errors(below)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.WrongExpectedVersion("s", -1, 3), 3),
        (errors.ConditionFailed(7), 3),
        (errors.EventIdReused("s", "e"), 3),
        (errors.LeaseExpired("the lease is over", leases=["l"]), 3),
        (errors.StreamNotFound("s"), 4),
        (errors.StreamTombstoned("s"), 4),
        (errors.NotFound("there is no store 'x'"), 4),
        (errors.InvalidRequest("bad", pointer="/events"), 2),
        (errors.ConfigError("listen", "bad"), 2),
        (errors.Unreachable("no board answered"), 5),
        (errors.Timeout("no answer in time"), 5),
        (errors.DiskFull(), 5),
        (errors.Unauthorized(), 6),
        (errors.Forbidden(), 6),
        (errors.JournalCorrupt("segment 3"), 7),
        (errors.InternalError(), 1),
    ],
)
def test_errors_end_with_the_documented_exit_code_and_one_line(error: errors.ShoalError, code: int) -> None:
    result = run("append", "s", "t", "1", store=Recorder(error))
    assert result.exit_code == code
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    assert str(error) in result.stderr


def test_no_error_class_has_exit_code_0() -> None:
    kinds = list(_all_errors())
    assert len(kinds) > 25
    for kind in kinds:
        assert exit_code(kind.__new__(kind)) > 0, kind


def test_an_unknown_outcome_is_reported() -> None:
    lost = errors.Timeout("no answer in time", outcome="unknown")
    result = run("append", "s", "t", "1", store=Recorder(lost))
    assert (result.exit_code, "check whether it was applied before you retry" in result.stderr) == (5, True)
    lost = errors.OutcomeUnknown("no answer in time", event_ids=["e-1"])
    result = run("append", "s", "t", "1", store=Recorder(lost))
    assert "or send it with --event-id e-1" in result.stderr
    lost = errors.OutcomeUnknown("no answer in time", event_ids=["e-1", "e-2"])
    assert "--event-id" not in run("append", "s", "t", "1", store=Recorder(lost)).stderr


def test_an_error_with_json_is_a_json_document() -> None:
    result = run("append", "s", "t", "1", "--json", store=Recorder(errors.WrongExpectedVersion("s", -1, 3)))
    fields = json.loads(result.stderr)["error"]
    assert (fields["code"], fields["expected_version"], fields["actual_version"]) == (
        "wrong-expected-version",
        -1,
        3,
    )


def test_text_from_a_store_cannot_inject_terminal_escapes() -> None:
    assert one_line("a\x1b[31mb\nc\u202e\x9b") == r"a\x1b[31mb c\u202e\x9b"
    result = run("append", "s", "t", "1", store=Recorder(errors.InternalError("\x1b]0;owned\x07\nmore")))
    assert "\x1b" not in result.stderr
    assert result.stderr.count("\n") == 1


def test_token_file_and_ca_file_are_passed_to_the_client(tmp_path: Path) -> None:
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbfsecret\r\n")
    store = Recorder()
    options = ("--token-file", str(tmp_path / "token"), "--ca-file", "ca.pem")
    assert run("append", "s", "t", "1", *options, store=store).exit_code == 0
    assert store.targets == [Target(("http://127.0.0.1:4589",), "secret", "main", Path("ca.pem"))]
    missing = run("append", "s", "t", "1", "--token-file", str(tmp_path / "none"), store=store)
    assert missing.exit_code == 2
    assert "none cannot be read: No such file" in missing.stderr


def test_json_output_cannot_inject_terminal_escapes(capfd: pytest.CaptureFixture[str]) -> None:
    """JSON allows U+007F to U+009F unescaped in strings, and U+009B starts a terminal control sequence."""
    sent = "\x1b[31m \x7f \x85 \x9b31m \u00a0 \u00e9 \u20ac \U0001f41f"
    print_json({"data": msgspec.Raw(json.dumps(sent, ensure_ascii=False).encode())})
    shown = capfd.readouterr().out
    assert json.loads(shown) == {"data": sent}
    assert not any(unicodedata.category(char) == "Cc" for char in shown.removesuffix("\n"))
    result = run("append", "s", "t", "1", "--json", store=Recorder(errors.InternalError(sent)))
    assert "\x9b" not in result.stderr
    assert sent in json.loads(result.stderr)["error"]["detail"]


def test_append_sends_one_event_with_everything_given() -> None:
    store = Recorder()
    options = ("--expected-version", "none", "--event-id", "e1", "--tag", "a", "--tag", "b")
    result = run("append", "s", "t", '{"n": 1}', *options, "--metadata", '{"m": 2}', store=store)
    assert result.output == "s is at version 0, position 1\n"
    assert store.appends == [("s", -1, [NewEvent("t", {"n": 1}, {"m": 2}, ["a", "b"], "e1")])]


def test_the_store_comes_from_options_or_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Recorder()
    run("append", "s", "t", "1", store=store)
    monkeypatch.setenv("SHOAL_URL", "http://a:1 http://b:2")
    monkeypatch.setenv("SHOAL_TOKEN", "secret")
    run("append", "s", "t", "1", "--store", "other", store=store)
    assert store.targets == [
        Target(("http://127.0.0.1:4589",), None, "main"),
        Target(("http://a:1", "http://b:2"), "secret", "other"),
    ]


def test_append_reads_the_data_of_events_from_standard_input() -> None:
    store = Recorder()
    lines = "".join(f'{{"n": {n}}}\n' for n in range(5)) + "\n" + '{"n": 5}'
    result = run(
        "append",
        "s",
        "t",
        "-",
        "--batch",
        "2",
        "--expected-version",
        "none",
        "--json",
        store=store,
        stdin=Pipe(lines.encode()),
    )
    assert json.loads(result.stdout)["events"] == 6
    assert [[event.data["n"] for event in events] for _, _, events in store.appends] == [
        [0, 1],
        [2, 3],
        [4],
        [5],
    ]
    assert [expected for _, expected, _ in store.appends] == [-1, 1, 3, 4]


def test_append_reads_whole_events_from_standard_input() -> None:
    store = Recorder()
    run(
        "append",
        "s",
        "-",
        store=store,
        stdin='{"event_type": "a", "data": 1, "event_id": "e", "tags": ["x"]}\n',
    )
    assert store.appends == [("s", -2, [NewEvent("a", 1, None, ["x"], "e")])]


def test_nothing_on_standard_input_is_nothing_to_append() -> None:
    store = Recorder()
    result = run("append", "s", "t", "-", store=store, stdin="\n\n")
    assert (result.exit_code, result.output, store.appends) == (0, "nothing to append\n", [])


@pytest.mark.parametrize(
    ("arguments", "stdin", "message"),
    [
        (("append", "s", "t"), None, "give DATA as JSON"),
        (("append", "s", "t", "plain"), None, "DATA is not acceptable as JSON"),
        (("append", "s", "t", "[" * 5000), None, "DATA is not acceptable as JSON"),
        (("append", "s", "t", "1", "--metadata", "[1]"), None, "must be a JSON object"),
        (
            ("append", "s", "t", "1", "--expected-version", "-3"),
            None,
            "is not any, none, exists or a version",
        ),
        (("append", "s", "t", "1", "--expected-version", str(2**53)), None, "is not any, none, exists"),
        (("append", "s", "t", "-"), "1\n{\n", "line 2 is not acceptable as JSON"),
        (("append", "s", "t", "-"), b"\xff\xfe\n", "line 1 is UTF-16: save the file as UTF-8"),
        (("append", "s", "-"), '{"event_type": "a"}\n', "line 1 is not an event"),
        (("append", "s", "-"), '{"event_type": "a", "data": 1, "other": 2}\n', "other"),
        (("append", "s", "t", "-", "--event-id", "e"), "1\n", "put ids into the lines"),
        (("query", "--query", '{"items": [{"typos": []}]}'), None, "--query must be"),
        (("query", "--query", '{"items": []}', "--type", "t"), None, "or leave it out"),
        (("tail", "s", "--type", "t"), None, "not both"),
        (("read", "s", "--count", "0"), None, "--count"),
        (("delete", "s", "--hard"), None, "pass --yes"),
        (("up", "--nodes", "3", "--listen", "127.0.0.1:65500"), None, "choose a port up to"),
        (("up", "--listen", "nowhere"), None, "HOST:PORT"),
        (("up", "--listen", "127.0.0.1:0"), None, "from 1 to 65535"),
        (("nothing",), None, "No such command"),
        (("staus",), None, "'status'"),
        (("cluster", "invit"), None, "'invite'"),
        (("mp", "depoly"), None, "'deploy'"),
    ],
)
def test_bad_usage_exits_with_2_and_explains_the_correction(
    arguments: tuple[str, ...], stdin: str | bytes | None, message: str
) -> None:
    store = Recorder()
    result = run(*arguments, store=store, stdin=stdin)
    assert result.exit_code == 2
    assert message in result.stderr
    assert store.appends == []


def test_an_invalid_line_reports_how_many_events_were_appended() -> None:
    """From a pipe, the valid first line is appended before the invalid last line, which has no newline, is parsed."""
    store = Recorder()
    result = run("append", "s", "t", "-", store=store, stdin=Pipe(b"1\n{"))
    assert result.exit_code == 2
    assert "1 event was appended before this" in result.stderr
    assert len(store.appends) == 1


def test_tokens_are_made_listed_and_revoked(tmp_path: Path) -> None:
    where = ("--data-dir", str(tmp_path), "--json")
    made = json.loads(run("tokens", "create", "--role", "append", "--stream", "board-*", *where).stdout)
    assert made["token"].startswith("shoal_")
    listed = json.loads(run("tokens", "list", *where).stdout)["tokens"]
    assert [(token["id"], token["role"], token["streams"]) for token in listed] == [
        (made["id"], "append", ["board-*"])
    ]
    assert made["token"] not in (tmp_path / "tokens.json").read_text()
    assert run("tokens", "revoke", made["id"], *where).exit_code == 0
    assert json.loads(run("tokens", "list", *where).stdout) == {"tokens": []}
    assert run("tokens", "revoke", made["id"], *where).exit_code == 4


def test_a_directory_that_cannot_be_written_is_one_line(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = run("tokens", "create", "--role", "read", "--data-dir", str(tmp_path / "file" / "below"))
    assert result.exit_code in {1, 2}
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        (("--role", "admin"), False),
        (("--role", "read"), True),
        (("--role", "admin", "--stream", "mine-*"), True),
    ],
)
def test_the_first_token_warns_about_the_clients_it_locks_out(
    tmp_path: Path, options: tuple[str, ...], warns: bool
) -> None:
    first = run("tokens", "create", *options, "--data-dir", str(tmp_path))
    assert "requests without a token are refused" in first.stderr
    assert ("--role admin" in first.stderr) is warns
    assert "refused" not in run("tokens", "create", *options, "--data-dir", str(tmp_path)).stderr


@pytest.mark.parametrize(("reply", "made"), [(b"n\n", False), (b"y\n", True)])
def test_a_first_token_that_locks_others_out_needs_confirmation_on_a_terminal(
    tmp_path: Path, reply: bytes, made: bool
) -> None:
    ours, terminal = os.openpty()
    os.write(ours, reply)
    script = "from shoal_host.cli import main; main()"
    arguments = ["tokens", "create", "--role", "read", "--data-dir", str(tmp_path)]
    done = subprocess.run(
        [sys.executable, "-c", script, *arguments], stdin=terminal, capture_output=True, check=False
    )
    os.close(ours)
    os.close(terminal)
    assert (done.returncode == 0) is made
    assert (tmp_path / "tokens.json").exists() is made


def test_the_other_nodes_of_a_cluster_are_named_when_tokens_change(tmp_path: Path) -> None:
    where = ("--data-dir", str(tmp_path))
    save_peers(tmp_path, (KnownPeer("n2", ("192.0.2.2:4590",)), KnownPeer("n3", ())))
    made = run("tokens", "create", "--role", "admin", "--json", *where)
    assert f"copy {tmp_path / 'tokens.json'} to n2, n3 too" in made.stderr
    gone = run("tokens", "revoke", json.loads(made.stdout)["id"], *where)
    assert "if n2, n3 had this token, revoke it there too" in gone.stderr


def test_revoking_the_last_token_explains_how_to_disable_authentication(tmp_path: Path) -> None:
    where = ("--data-dir", str(tmp_path))
    ids = [
        json.loads(run("tokens", "create", "--role", "admin", "--json", *where).stdout)["id"] for _ in "ab"
    ]
    assert run("tokens", "revoke", ids[0], *where).stderr == ""
    last = run("tokens", "revoke", ids[1], *where)
    assert f"remove {tmp_path / 'tokens.json'}" in " ".join(last.stderr.split())


def test_a_new_token_is_alone_on_standard_output(tmp_path: Path) -> None:
    result = run("tokens", "create", "--role", "admin", "--data-dir", str(tmp_path))
    assert result.stdout.startswith("shoal_")
    assert result.stdout.count("\n") == 1
    assert "only this once" in result.stderr


def test_a_reading_is_one_short_line() -> None:
    data = {
        "cpu_percent": 7.3,
        "load_1m": 0.25,
        "memory_used_percent": 41.2,
        "disks": {"/": {"used_percent": 12.0}, "/data": {"used_percent": 80.0}},
        "network_received_bytes": {"$sum": 1500},
        "network_sent_bytes": {"$sum": 12},
        "temperatures_celsius": {"cpu": 51.5},
        "processes": 101,
    }
    event = Event("board-x", 4, 9, "id", "board_measured", 1_700_000_000_000_000, json.dumps(data).encode())
    line = reading_line(event)
    assert line.split("  ")[1:] == [
        "#4",
        "cpu 7 %",
        "load 0.25",
        "memory 41 %",
        "disk /data 80 %",
        "net in 1.5 kB out 12 B",
        "52 °C",
        "101 processes",
    ]
    assert len(line) < 120


def test_a_reading_without_fields_is_still_a_line() -> None:
    event = Event("board-x", 0, 1, "id", "board_measured", 1_700_000_000_000_000, b"[]")
    assert reading_line(event).endswith("#0")


def test_a_port_in_use_is_refused_with_a_suggestion() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with pytest.raises(errors.ConfigError, match=f"port {port} is taken.*--listen 127.0.0.1:"):
            require_free(f"127.0.0.1:{port}")


def test_progress_is_not_shown_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    timestamps = iter([0.0, 5.0, 6.0])
    with ProgressBar("reading", monotonic=lambda: next(timestamps)) as work:
        work.advance(3)
        work.advance(4)
    assert work.done == 7
    assert capsys.readouterr().err == ""


async def test_a_child_has_its_output_captured_and_can_be_stopped() -> None:
    lines: list[str] = []
    ready = asyncio.Event()

    def on_output(line: str) -> None:
        lines.append(line)
        ready.set()

    script = "import sys, signal; print('ready', file=sys.stderr, flush=True); signal.pause()"
    child = await Child.start("sleeper", ["-c", script], on_output=on_output)
    await asyncio.wait_for(ready.wait(), 10)
    assert child.running
    await child.stop(grace_s=10)
    assert (lines, await child.ended()) == (["ready"], -signal.SIGTERM)


async def test_a_child_that_ignores_sigterm_is_killed() -> None:
    lines: list[str] = []
    ready = asyncio.Event()

    def on_output(line: str) -> None:
        lines.append(line)
        ready.set()

    script = (
        "import sys, signal; signal.signal(signal.SIGTERM, signal.SIG_IGN);"
        "print('ready', file=sys.stderr, flush=True)\nwhile True: signal.pause()"
    )
    child = await Child.start("stubborn", ["-c", script], on_output=on_output)
    await asyncio.wait_for(ready.wait(), 10)
    await child.stop(grace_s=0.05)
    assert await child.ended() == -signal.SIGKILL
    assert "was killed" in lines[-1]


async def test_a_child_that_dies_is_reported_with_its_last_output() -> None:
    child = await Child.start("node", ["-c", "import sys; sys.exit('journal is damaged')"], on_output=str)
    error = ProcessExited(child, await child.ended())
    assert str(error) == "node ended with exit code 1; its last output:\n  journal is damaged"


@pytest.mark.skipif(sys.platform != "linux", reason="prctl is Linux's")
def test_a_child_ends_with_a_parent_that_was_killed() -> None:
    """Killing the parent with SIGKILL leaves no orphan."""
    script = """
import asyncio, os, signal
from shoal_host.local.children import Child

async def main():
    child = await Child.start("sleeper", ["-c", "import signal; signal.pause()"], on_output=str)
    print(child.process.pid, flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    eventually_sync(lambda: has_exited(child))


def test_help_lists_every_command_once_on_a_line_of_80_columns() -> None:
    listed = [name for commands in SECTIONS.values() for name in commands]
    assert sorted(listed) == sorted(TOP_COMMANDS)
    assert max(map(len, run("--help").stdout.splitlines())) <= 80


@pytest.mark.parametrize("names", sorted({names[:-1] for names in COMMANDS if len(names) > 1}), ids=" ".join)
def test_command_summaries_in_the_help_of_a_group_are_not_truncated(names: tuple[str, ...]) -> None:
    assert "...\n" not in run(*names, "--help").stdout.partition("Commands:")[2]
