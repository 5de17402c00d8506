"""Asks before a step that may be a mistake.

A question about a *danger*, which the command does not name, has the answer no if nobody can be asked (`warn_and_ask`).
A question that only confirms the removal which the command names is left out then (`confirm_removal`).
"""

from __future__ import annotations

import sys
import warnings as python_warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import click

from shoal.base.portable.streams import is_in_background
from shoal_host.terminal.exits import Failure, one_line
from shoal_host.terminal.output import note
from shoal_host.terminal.prompts import ask_yes_no


def can_ask() -> bool:
    """Return whether a person would see a question and could answer it."""
    # `timeout` puts the commands of a script in the background.
    return sys.stdin.isatty() and sys.stderr.isatty() and not is_in_background()


def confirm_removal(
    question: Callable[[], str | None],
    *,
    yes: bool,
    declined: str,
    is_doubtful: bool = False,
    refusal: str = "",
) -> bool:
    """Ask before events are removed, unless `yes` is set or nobody can answer. Return whether `question` was called.

    `question` finds out the amount, and returns None if nothing would go. The answer no raises Failure with the text
    `declined`. A removal with a `refusal` needs `yes` or an answer, and otherwise raises UsageError with that text.
    """
    if yes:
        return False
    # For these, the question is worth the risk that nobody sees it. It may well be shown, as through `tee`.
    # A job in the background waits for `fg`.
    insists = (is_doubtful or refusal) and sys.stdin.isatty()
    if not (insists or can_ask()):
        if refusal:
            raise click.UsageError(refusal)
        return False
    if (text := question()) is not None and not ask_yes_no(text):
        raise Failure(declined)
    return True


def warn(warnings: Sequence[str]) -> None:
    """Print the warnings on stderr, also with --json."""
    for warning in warnings:
        note(one_line(f"warning: {warning}"))


@contextmanager
def warning_of(warnings: Sequence[str], *, as_json: bool) -> Iterator[None]:
    """Print the warnings before the block. With --json they follow its success, as an error must be alone on stderr."""
    warn(() if as_json else warnings)
    yield
    warn(warnings if as_json else ())


@contextmanager
def showing(category: type[Warning]) -> Iterator[None]:
    """Print the client library's warnings of this category as the command's own, as soon as they occur."""
    with python_warnings.catch_warnings(action="always", category=category):
        python_warnings.showwarning = lambda message, *_, **__: warn([str(message)])
        yield


def warn_and_ask(
    warnings: Sequence[str], question: str, *, yes: bool, declined: str = "nothing was changed"
) -> None:
    """Print the warnings of dangers, if there are any, and ask `question`. Raises Failure unless the answer is yes.

    The answer is yes with `yes`, and otherwise no if nobody can be asked.
    """
    if warnings and not yes and not can_ask():
        # The error has the warnings, because it must be alone on stderr with --json.
        dangers = "; ".join(each.removesuffix(".") for each in warnings)
        raise Failure(f"{dangers}. So {declined}: to continue anyway, pass --yes")
    warn(warnings)
    if warnings and not yes and not ask_yes_no(question):
        raise Failure(declined)
