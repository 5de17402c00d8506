"""Both forms of `eventually`, on which most other tests rely to fail."""

from __future__ import annotations

import asyncio
from itertools import count
from operator import call

import pytest

from tests.support.waiting import (
    NeverHeld,
    anything,
    at_least,
    containing,
    equal_to,
    eventually,
    eventually_sync,
)


@pytest.fixture(params=["awaited", "coroutine", "blocking"])
def wait(request):
    async def wait(observe, *arguments, **options):
        async def later():
            return observe()

        if request.param == "blocking":
            return eventually_sync(observe, *arguments, **options)
        return await eventually(later if request.param == "coroutine" else observe, *arguments, **options)

    return wait


def raising(error):
    def observe():
        raise error

    return observe


async def test_the_first_value_that_holds_is_returned(wait):
    assert await wait(count().__next__) == 1
    assert await wait(count().__next__, at_least(2)) == 2
    assert await wait(count(-2).__next__, equal_to(0)) == 0


async def test_a_failure_shows_the_last_value_or_error(wait):
    with pytest.raises(NeverHeld, match="last value: 'starting'"):
        await wait(lambda: "starting", containing("ready"), timeout_s=0.02)
    with pytest.raises(NeverHeld, match=r"last value: OSError\('refused'\)"):
        await wait(raising(OSError("refused")), anything, ignoring=OSError, timeout_s=0.02)


async def test_a_value_that_holds_counts_even_when_the_time_is_up(wait):
    assert await wait(lambda: 4, equal_to(4), timeout_s=0) == 4


@pytest.mark.parametrize("error", [AssertionError("own"), TimeoutError("own")])
async def test_an_error_that_is_not_ignored_ends_the_wait(wait, error):
    with pytest.raises(type(error), match=r"^own$"):
        await wait(raising(error), ignoring=KeyError)


async def test_a_call_that_hangs_is_cancelled_and_the_value_before_it_is_shown():
    values = iter([lambda: "starting", asyncio.Event().wait])
    with pytest.raises(NeverHeld, match="last value: 'starting'"):
        await eventually(lambda: call(next(values)), equal_to("ready"), ignoring=OSError, timeout_s=0.02)
