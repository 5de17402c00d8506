"""Every public function and method of the Python API shows a description in `help()`."""

from __future__ import annotations

import inspect
import pydoc

import pytest

import shoal
from shoal import aggregator, errors, gateway, sync, telemetry, types
from shoal.store import api
from shoal.sync.retention import Retention


def undocumented(*owners: object) -> list[str]:
    """The public functions, methods and properties of shoal in `owners` that have no useful docstring."""
    missing = []
    for owner in owners:
        for name, member in inspect.getmembers(owner):
            function = member.fget if isinstance(member, property) else member
            if name.startswith("_") or not inspect.isroutine(function):
                continue
            if not (getattr(function, "__module__", None) or "").startswith("shoal"):
                continue
            summary = (inspect.getdoc(member) or "").partition("\n")[0]
            shown = pydoc.plaintext.document(member, name)
            if not summary or summary.startswith("See ") or summary not in shown:
                missing.append(f"{owner.__name__}.{name}")
    return missing


@pytest.mark.parametrize("module", [shoal, aggregator, api, errors, gateway, sync, telemetry, types])
async def test_public_modules_are_documented(module):
    names = getattr(module, "__all__", None) or [name for name in vars(module) if not name.startswith("_")]
    members = [getattr(module, name) for name in names]
    classes = [each for each in members if inspect.isclass(each) and each.__module__.startswith("shoal")]
    assert [each.__name__ for each in classes if not each.__doc__] == []
    assert undocumented(module, *classes) == []


async def test_blocking_retention_is_documented():
    assert undocumented(Retention) == []


async def test_the_parts_of_a_store_are_documented(store):
    consumer = store.subscriptions.subscribe("stream", "s", "reader")
    parts = (store, store.streams, store.snapshots, store.subscriptions, store.retention, consumer)
    assert undocumented(*map(type, parts)) == []
