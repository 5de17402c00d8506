"""Waiting for something that becomes true later, and can only be polled.

    await eventually(task.done)
    await eventually(lambda: budget.used, equal_to(0))
    reply = await eventually(lambda: node.call("GET", "/readyz"), lambda reply: reply.status == 200)
    eventually_sync(log.read_text, containing("ready"))

Observe a value and judge it with the second argument, because a failure then shows the last value.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from inspect import iscoroutine
from typing import Any
from urllib.error import HTTPError

TIMEOUT_S = 60
"""Only a failing test waits this long, so the limit leaves room for a very busy machine."""

_EAGER_POLLS = 100
_Errors = type[Exception] | tuple[type[Exception], ...]


class NeverHeld(AssertionError):
    """A condition did not hold within the time limit."""

    def __init__(self, timeout_s: float, last: object, details: str = "") -> None:
        super().__init__(
            f"the condition did not hold within {timeout_s:g} s; last value: {last!r}\n{details}"
        )


async def eventually(
    observe: Callable[[], Any],
    holds: Callable[[Any], object] = bool,
    *,
    ignoring: _Errors = (),
    timeout_s: float = TIMEOUT_S,
) -> Any:
    """Call `observe` until its value satisfies `holds`, and return that value. A coroutine is awaited first.

    An error of a type in `ignoring` means "not yet". Any other error ends the wait.
    """
    __tracebackhide__ = True
    last: Any = "(the first call has not returned)"
    polls, is_awaited = 0, False
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            while True:
                try:
                    value = observe()
                    is_awaited = iscoroutine(value)
                    last = await value if is_awaited else value
                    if holds(last):
                        return last
                except ignoring as error:
                    last = _closed(error)
                polls += 1
                # Most conditions in memory need only a few turns of the event loop. A request is dearer to repeat.
                await asyncio.sleep(0.01 if is_awaited else 0 if polls < _EAGER_POLLS else 0.002)
    except TimeoutError:
        if deadline.expired():
            raise NeverHeld(timeout_s, last) from None
        raise


def eventually_sync(
    observe: Callable[[], Any],
    holds: Callable[[Any], object] = bool,
    *,
    ignoring: _Errors = (),
    timeout_s: float = TIMEOUT_S,
    details: Callable[[], str] = str,
) -> Any:
    """The blocking form of `eventually`. A failure also shows `details()`, such as the log of a process."""
    __tracebackhide__ = True
    began_s = time.monotonic()
    while True:
        try:
            if holds(last := observe()):
                return last
        except ignoring as error:
            last = _closed(error)
        waited_s = time.monotonic() - began_s
        if waited_s >= timeout_s:
            raise NeverHeld(timeout_s, last, details())
        # A poll often starts a process or a TLS connection, so a long wait polls less often.
        time.sleep(min(0.01 + waited_s / 10, 0.5))


def _closed(error: BaseException) -> BaseException:
    if isinstance(error, HTTPError):  # It is an open response too.
        error.close()
    return error


def equal_to(wanted: object) -> Callable[[Any], bool]:
    return lambda value: value == wanted


def at_least(wanted: Any) -> Callable[[Any], bool]:
    return lambda value: value >= wanted


def containing(wanted: object) -> Callable[[Any], bool]:
    return lambda value: wanted in value


def anything(_value: object) -> bool:
    """Accept every value, for a wait that ends when the ignored errors do."""
    return True
