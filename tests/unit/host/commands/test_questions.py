"""Commands that would lose or duplicate events ask on a real terminal, and answer no to a danger in scripts."""

from __future__ import annotations

import json
import os
import pty
import select
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import psutil
import pytest

from shoal.errors import DatabaseCorrupt, Forbidden
from shoal.model.machine.retention_policies import with_archive
from shoal.types import RetentionPolicy
from tests.support.fixtures.cli import Shell

ARCHIVING = with_archive(RetentionPolicy("s", "s", None, 10, None), "usb")
SCRIPT = """
import fcntl, os, sys, termios
from shoal_host.arguments.options import Environment
from shoal_host.group import main
from tests.unit.host.commands.test_questions import prepared

fcntl.ioctl(0, termios.TIOCSCTTY)
{before}
shoal = prepared()
try:
    main(sys.argv[1:], obj=Environment(connect=lambda target: shoal.store))
finally:
    print("stored", shoal.json("streams").get("streams"), flush=True)
"""


def prepared() -> Shell:
    """Return a store whose stream has two rows of a table, and a policy that is listed with an archive."""
    shoal = Shell()
    shoal("append", "s", "t", "-", "--format", "csv", "--deduplicate", stdin="c\n1\n2\n")

    async def policies() -> list[RetentionPolicy]:
        return [ARCHIVING]

    shoal.store.retention.list = policies
    return shoal


def on_terminal(arguments: list[str], keys: bytes, before: str = "") -> tuple[int, str]:
    """Run a command on its own terminal, type `keys` at its question, and return its exit code and the screen.

    `before` is Python code that runs first.
    """
    ours, theirs = pty.openpty()
    modes = termios.tcgetattr(theirs)
    modes[3] |= termios.NOFLSH  # otherwise Ctrl-C may discard what the command prints in response
    termios.tcsetattr(theirs, termios.TCSANOW, modes)
    words = [sys.executable, "-c", SCRIPT.format(before=before), *arguments]
    command = subprocess.Popen(words, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True)
    os.close(theirs)
    screen = b""
    try:
        while select.select([ours], [], [], 60)[0] and (more := os.read(ours, 4096)):
            screen += more
            if keys and b"[y/N]: " in screen:
                # Python overlooks a Ctrl-C that arrives between its prompt and its read.
                while psutil.Process(command.pid).status() == psutil.STATUS_RUNNING:
                    time.sleep(0.01)
                keys = keys[os.write(ours, keys) :]
    except OSError:  # the command has closed the terminal
        pass
    finally:
        os.close(ours)  # this hangs up on a command that still waits
        command.wait()
    return command.returncode, screen.decode()


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "code"), [(b"y\n", 0), (b"n\n", 1), (b"\x03", 130), (b"\x04", 130)])
@pytest.mark.parametrize(
    ("words", "table", "said", "done"),
    [
        ("delete s", "", "Delete s? Its 2 events cannot be brought back without a backup.", "stored []"),
        ("retention set s --max-count 5 --replace", "", "loses its archive 'usb'", "events of"),
        ("append s other --file", "c\n1\n2\n", "would store rows again", "'version': 3"),
        ("append new t --file", "c;d\n1,5;2\n", "Store the rows anyway?", "new is at version 0"),
        ("append s t --file", "7,8\n5,6\n", "first row looks like data", "'version': 2"),
        ("append s t --file", "c\n1\n2\n3", "may be half written. Store it too?", "'version': 2"),
    ],
)
def test_only_a_yes_goes_ahead(tmp_path: Path, words, table, said, done, keys, code) -> None:
    (file := tmp_path / "log.csv").write_text(table)
    ended, screen = on_terminal([*words.split(), *([str(file)] if table else [])], keys)
    assert said in screen
    assert (done in screen) == (code == 0)
    assert code == 0 or "'version': 1" in screen
    assert ended == (0 if "held back line 4" in screen and code == 1 else code)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["delete s", "append s other --file"])
def test_yes_skips_the_question_but_not_the_warning(tmp_path: Path, words: str) -> None:
    (file := tmp_path / "log.csv").write_text("c\n1\n2")
    code, screen = on_terminal([*words.split(), *([str(file)] if "--file" in words else []), "--yes"], b"n\n")
    assert (code, "[y/N]" in screen, "warning: " in screen) == (0, False, True)


IN_BACKGROUND = """
if pid := os.fork():
    ended = os.waitpid(pid, os.WUNTRACED)[1]
    if os.WIFSTOPPED(ended):
        os.kill(pid, 9)
    os._exit(ended != 0)
os.setpgid(0, 0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("before", ["os.dup2(os.open(os.devnull, os.O_WRONLY), 2)", IN_BACKGROUND])
@pytest.mark.parametrize(
    ("words", "code", "done"), [("delete s", 0, "stored []"), ("append s x --file", 1, "'version': 1")]
)
def test_a_script_never_waits_for_an_answer_that_cannot_come(
    tmp_path: Path, before, words, code, done
) -> None:
    (file := tmp_path / "log.csv").write_text("c\n1\n2\n")
    ended, screen = on_terminal([*words.split(), *([str(file)] if "--file" in words else [])], b"", before)
    assert (ended, done in screen) == (code, True)


@pytest.mark.slow
def test_a_job_in_the_background_does_not_set_a_policy_of_which_it_has_warned() -> None:
    code, screen = on_terminal(["retention", "set", "s", "--max-count", "5", "--replace"], b"", IN_BACKGROUND)
    assert (code, "Set this policy?" in screen, "events of" in screen) == (1, True, False)


@pytest.mark.slow
def test_a_person_is_told_that_a_pipe_is_not_compared() -> None:
    empty_pipe = "reading, writing = os.pipe(); os.close(writing); sys.stdin = open(reading)"
    code, screen = on_terminal(["append", "s", "t", "-", "--deduplicate"], b"", empty_pipe)
    assert (code, "not compared with the stored events" in screen) == (0, True)


@pytest.mark.parametrize("words", ["delete s", "append s other - --format csv --deduplicate --yes"])
def test_no_warning_precedes_an_error_in_json(words: str) -> None:
    shoal, arguments = prepared(), [*words.split(), "--json"]
    failed = shoal(*arguments, "--expected-version", "7", stdin="c\n1\n2\n", code=3)
    assert json.loads(failed.stderr)
    assert "warning: " in shoal(*arguments, stdin="c\n1\n2\n").stderr


def test_policies_are_listed_although_a_stream_is_damaged() -> None:
    async def damaged(_name: str) -> NoReturn:
        raise DatabaseCorrupt("a page is damaged")

    shoal = prepared()
    shoal.store.retention.get = damaged
    found = shoal.json("retention", "list")
    assert (len(found["policies"]), found["notes"]) == (
        1,
        ["what holds up 's' is unknown: a page is damaged"],
    )


def refuse() -> NoReturn:
    raise Forbidden("the token is limited to some streams")


@pytest.mark.parametrize(
    ("listing", "warning"), [(None, "the archive 'usb' will not get"), (refuse, "may not list policies")]
)
def test_a_script_deletes_with_a_warning(listing: Callable[[], NoReturn] | None, warning: str) -> None:
    shoal = prepared()
    shoal.store.retention.list = listing or shoal.store.retention.list
    result = shoal("delete", "s")
    assert (result.stdout, warning in result.stderr) == ("deleted s\n", True)


def test_a_stream_without_an_archive_is_deleted_without_a_warning() -> None:
    shoal = prepared()
    shoal("append", "other", "t", "1")
    assert shoal("delete", "other").stderr == ""


@pytest.mark.slow
@pytest.mark.parametrize("words", ["delete s --hard", "retention set s --max-count 5 --replace"])
def test_a_doubtful_removal_asks_even_through_tee(words: str) -> None:
    through_pipe = "import subprocess; os.dup2((cat := subprocess.Popen('cat', stdin=-1)).stdin.fileno(), 2)"
    code, screen = on_terminal(words.split(), b"n\n", through_pipe)
    assert (code, "[y/N]" in screen) == (1, True)
