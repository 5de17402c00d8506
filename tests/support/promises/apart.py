"""Runs a driver in a process of its own.

The drivers use SQLite on the event loop. pytest's guard against that would refuse some calls, and slow the others down.
"""

from __future__ import annotations

import gc
import logging
import multiprocessing
import warnings
from collections.abc import Callable
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def apart(driver: Callable[P, T], *arguments: P.args, **named: P.kwargs) -> T:
    """Return the result of a call in a new process, which ends with this call also if the test times out."""
    with multiprocessing.get_context("spawn").Pool(1, _prepare) as pool:
        return pool.apply(driver, arguments, named)


def _prepare() -> None:
    warnings.simplefilter("error")
    logging.disable(logging.WARNING)  # Each loss is logged, which would bury the trace of a failure.
    gc.set_threshold(20_000)
