"""Tests that `shoal append STREAM TYPE -` reports which lines were stored, even if the command fails."""

from __future__ import annotations

import errno
import io
import json

import pytest

from shoal import errors
from tests.support.fixtures.cli import Recorder, run

LINES = "".join(f"{n}\n" for n in range(6))


def append(failure: BaseException, *options: str, good: int = 0, stdin: str = LINES) -> tuple[int, str]:
    """Return the exit code and stderr of `shoal append` when the store fails after `good` successful appends."""
    store = Recorder(failure, good=good)
    result = run("append", "s", "t", "-", *options, store=store, stdin=stdin)
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    return result.exit_code, result.stderr


def test_ctrl_c_reports_what_was_appended_and_what_is_unknown() -> None:
    code, message = append(KeyboardInterrupt(), "--batch", "2", good=2)
    assert code == 130
    assert "4 events were appended before this, lines 5 to 6 may be stored or not" in message
    code, message = append(KeyboardInterrupt(), "--batch", "2", "--json", good=1)
    error = json.loads(message)["error"]
    assert (code, error["code"], error["appended"], error["outcome"]) == (130, "interrupted", 2, "unknown")


def test_a_lost_response_suggests_event_ids_in_the_lines_instead_of_the_option() -> None:
    lost = errors.Timeout("no answer in time", outcome="unknown")
    code, message = append(lost, "--batch", "1", good=1)
    assert code == 5
    assert "1 event was appended before this, line 2 may be stored or not" in message
    assert "--event-id" not in message
    assert "event_id of their own" in message


def test_a_refused_event_is_named_by_its_line() -> None:
    large = errors.BodyTooLarge("data has 9 bytes, 8 are allowed", pointer="/events/1/data")
    code, message = append(large, stdin="1\n\n2\n3\n")
    assert code == 2
    assert message.startswith(
        "shoal: line 3: data has 9 bytes, 8 are allowed; nothing was appended before this"
    )


def test_a_batch_that_is_too_large_suggests_a_smaller_one() -> None:
    code, message = append(errors.BodyTooLarge("the body is too large"), "--batch", "3", good=1)
    assert code == 2
    assert "lines 4 to 6: the body is too large" in message
    assert "--batch" in message


@pytest.mark.parametrize(
    ("failure", "code"), [(errors.Forbidden(), 6), (errors.WrongExpectedVersion("s", 1, 2), 3)]
)
def test_any_other_error_reports_how_many_events_were_appended(failure: errors.ShoalError, code: int) -> None:
    ended, message = append(failure, "--batch", "5", good=1)
    assert ended == code
    assert "5 events were appended before this" in message


def test_an_invalid_line_reports_how_many_events_were_appended() -> None:
    result = run("append", "s", "t", "-", "--json", stdin="1\n2\n3\n{\n")
    error = json.loads(result.stderr)["error"]
    assert (result.exit_code, error["appended"]) == (2, 0)
    assert error["detail"].startswith("line 4 is not acceptable as JSON")


def test_input_that_fails_midway_says_how_many_events_were_appended() -> None:
    class Unplugged(io.BytesIO):
        def seekable(self) -> bool:
            return False

        def read1(self, size: int | None = -1) -> bytes:
            if data := super().read1(size):
                return data
            raise OSError(errno.EIO, "Input/output error")

    result = run("append", "bed", "measured", "-", stdin=Unplugged(b"1\n2\n"))
    assert result.exit_code == 1
    assert result.stderr == "shoal: [Errno 5] Input/output error; 2 events were appended before this\n"
