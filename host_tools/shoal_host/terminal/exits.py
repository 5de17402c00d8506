"""Maps each kind of error to an exit code, and to one line on stderr that says what to do."""

from __future__ import annotations

import io
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import click
import msgspec

from shoal import errors
from shoal.base.portable.files import open_file
from shoal.base.portable.streams import is_broken_pipe
from shoal.base.text import escape_controls, escape_json_controls, escape_lines

ERROR: Final = 1
USAGE: Final = 2
CONFLICT: Final = 3
NOT_FOUND: Final = 4
UNAVAILABLE: Final = 5
DENIED: Final = 6
DAMAGED: Final = 7
INTERRUPTED: Final = 130

_encode: Final = msgspec.json.Encoder(enc_hook=str, decimal_format="number").encode

CODES_HELP: Final = (
    "Exit codes: 0 done, 1 error, 2 usage or configuration, 3 conflict, 4 not found, 5 no node responded "
    "or it is unavailable, 6 token missing or insufficient, 7 damaged data, 130 Ctrl-C."
)

# Maps error classes to exit codes. The first matching class is used, so each subclass comes before its base class.
_EXIT_CODES: Final[tuple[tuple[type[errors.ShoalError], int], ...]] = (
    (errors.InvalidRequest, USAGE),
    (errors.ConfigError, USAGE),
    (errors.WrongExpectedVersion, CONFLICT),
    (errors.ConditionFailed, CONFLICT),
    (errors.EventIdReused, CONFLICT),
    (errors.EventDeleted, CONFLICT),
    (errors.AlreadyExists, CONFLICT),
    (errors.Ambiguous, CONFLICT),
    (errors.LeaseExpired, CONFLICT),
    (errors.EventParked, CONFLICT),
    (errors.EventsNeeded, CONFLICT),
    (errors.OtherHistory, CONFLICT),
    (errors.StreamNotFound, NOT_FOUND),
    (errors.StreamTombstoned, NOT_FOUND),
    (errors.NotFound, NOT_FOUND),
    (errors.Unauthorized, DENIED),
    (errors.Forbidden, DENIED),
    (errors.EnrolmentRefused, DENIED),
    (errors.Unavailable, UNAVAILABLE),
    (errors.DataDirLocked, UNAVAILABLE),
    (errors.StorageError, DAMAGED),
    (errors.EventsLost, DAMAGED),
)

_ADVICE: Final[tuple[tuple[type[errors.ShoalError], str], ...]] = (
    (errors.TooBusy, "try again in a moment"),
    (errors.DiskFull, "free some space on the node's disk; reading still works"),
    (errors.Unauthorized, "give a token with --token-file or SHOAL_TOKEN"),
    (errors.Forbidden, "use a token that allows this, which an admin creates with `shoal tokens create`"),
    (errors.EventsNeeded, "the option for that is --force"),
    (errors.StreamNotFound, "`shoal streams` lists the streams"),
    (
        errors.WrongExpectedVersion,
        "read the stream, decide again, and append with the stream's current version",
    ),
)


_UNKNOWN: Final = "check whether it was applied before you retry"
_DEFAULT_PORT_HERE: Final = re.compile(r"https?://(127\.0\.0\.1|localhost|\[::1\]):4589/?")


class Failure(errors.ShoalError):
    """An error raised by a command itself rather than by a node. It carries the command's exit code."""

    code = "failed"
    title = "The command failed"

    def __init__(self, detail: str, exit_code: int = ERROR, **facts: Any) -> None:
        super().__init__(detail, **facts)
        self.exit_code = exit_code


class Interrupted(Failure):
    """Ctrl-C interrupted work that is partly done. An exception note (`add_note`) says how much was done."""

    code = "interrupted"
    title = "Ended by Ctrl-C"

    def __init__(self, **facts: Any) -> None:
        super().__init__("ended by Ctrl-C", INTERRUPTED, **facts)


def exit_code(error: errors.ShoalError) -> int:
    """Return the exit code for `error`."""
    if isinstance(error, Failure):
        return error.exit_code
    return next((code for kind, code in _EXIT_CODES if isinstance(error, kind)), ERROR)


def advice(error: errors.ShoalError) -> str:
    """Return the exception notes of `error` and a suggested remedy, or "" if there is nothing to add."""
    notes: list[str] = getattr(error, "__notes__", [])
    if error.outcome == "unknown":
        ids = error.facts.get("event_ids", ())
        hint = f"{_UNKNOWN}, or send it with --event-id {ids[0]}" if len(ids) == 1 else _UNKNOWN
        return "; ".join(notes) or hint
    hint = next((text for kind, text in _ADVICE if isinstance(error, kind)), "")
    if isinstance(error, errors.Unreachable) and "connection" in error.facts:
        hint = _advice_on_connecting(error.facts["url"], error.facts["connection"])
    if isinstance(error, errors.Timeout) and "url" in error.facts:
        hint = (
            "try again, and restart the node if it stays silent; in a cluster, pass another member with --url"
        )
    if error.facts.get("reason") == "no-tokens":
        hint = ""  # No token would help, and the node's message says what does.
    if isinstance(error, errors.NotFound) and "subscription" in error.facts:
        hint = "`shoal subscription list` lists the subscriptions"
    return "; ".join(filter(None, (*notes, hint)))


def _advice_on_connecting(url: str, connection: str) -> str:
    # At any other address, `shoal up` would start a node that is unrelated to the one that the user wants.
    if connection == "refused" and _DEFAULT_PORT_HERE.fullmatch(url):
        return "start a node with `shoal up`, or pass a node's address with --url"
    if connection == "lost" and url.startswith("http:"):
        return f"if the node serves HTTPS, use https:{url.removeprefix('http:')}"
    return "check the address, or pass that of another member of the cluster with --url or SHOAL_URL"


def report_error(error: errors.ShoalError, *, as_json: bool) -> int:
    """Print `error` to stderr as one line or as one JSON document, and return the exit code."""
    if as_json:
        _print_document(error.code, error.detail, {"outcome": error.outcome} | error.facts)
    else:
        sentence = one_line(str(error))
        hint = one_line(advice(error))
        between = " " if sentence.endswith(("?", ".", "!")) else "; "
        click.echo(f"shoal: {sentence}{between + hint if hint else ''}", err=True)
    return exit_code(error)


def report_usage_error(error: click.ClickException, *, as_json: bool) -> int:
    """Like `report_error`, for a usage error."""
    if as_json:
        _print_document("usage-error", error.format_message(), {"outcome": "not-applied"})
    else:
        shown = io.StringIO()
        error.show(shown)
        click.echo(escape_lines(shown.getvalue()), nl=False, err=True)  # may quote untrusted file contents
    return error.exit_code


def report_system_error(error: OSError, *, as_json: bool) -> int:
    """Like `report_error`, for an error of the operating system."""
    detail = "; ".join((str(error), *getattr(error, "__notes__", ())))
    if as_json:
        _print_document("system-error", detail, {})
    else:
        click.echo(f"shoal: {one_line(detail)}", err=True)
    return ERROR


def _print_document(code: str, detail: str, facts: Mapping[str, Any]) -> None:
    click.echo(json_document({"error": {"code": code, "detail": detail} | dict(facts)}), err=True)


def json_document(value: Any) -> bytes:
    """Return `value` as JSON on one line, with control characters escaped.

    If any string (such as a file name) is not valid UTF-8, all non-ASCII characters are escaped too.
    """
    try:
        document = _encode(value)
    except UnicodeEncodeError:
        document = json.dumps(value, default=str).encode()
    return escape_json_controls(document)


def json_lines(values: Iterable[Any]) -> bytes:
    """Return each of `values`, whose strings must be valid Unicode, as a line like that of `json_document`."""
    # No JSON has a zero byte, so that marks the ends of the lines while all are escaped at once.
    return escape_json_controls(b"\0".join([*map(_encode, values), b""])).replace(b"\0", b"\n")


def one_line(text: str) -> str:
    """Return `text` on one line, with control characters escaped."""
    return escape_controls(" ".join(text.splitlines()))


def visible(name: str) -> str:
    """Escape unprintable characters and backslashes in `name`, so that different names never look the same."""
    if name.isprintable() and "\\" not in name:
        return name
    return "".join(char if char.isprintable() and char != "\\" else repr(char)[1:-1] for char in name)


@contextmanager
def exiting_with(code: int) -> Iterator[None]:
    """Run a block that prints the report of a check, and then exit with `code` unless it is 0.

    A failed check keeps its exit code even if the reader of the report, such as `head`, has closed the pipe.
    """
    try:
        yield
    except OSError as error:
        if not is_broken_pipe(error):
            raise
        discard_stdout()
    if code:
        sys.exit(code)


def discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's final flush does not fail."""
    os.dup2(open_file(os.devnull, os.O_WRONLY), sys.stdout.fileno())
