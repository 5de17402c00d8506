"""`shoal.open`: a store in the caller's own process, without HTTP."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec

from shoal.base.async_only import AsyncOnly
from shoal.base.futures import run_detached
from shoal.config import Config, StoreConfig
from shoal.errors import ConfigError
from shoal.node.node import Dependencies, Node
from shoal.store.local import LocalStore
from shoal.store.pipeline.context import RETRY_INTERVAL_S

T = TypeVar("T")
_PARTS: Final = ("streams", "snapshots", "subscriptions", "retention", "causation")
_NAME_BYTES: Final = 230
"""The maximum length of a store's name, in bytes.

With a suffix added, the name must fit the 255-byte limit of a file name.
"""


class _Opening(AsyncOnly, AbstractAsyncContextManager[LocalStore]):
    """The result of `open`. Use it with `async with`, or await it and close the store yourself."""

    def __init__(self, start: Callable[[], Awaitable[LocalStore]]) -> None:
        self._start = start
        self._store: LocalStore | None = None

    def __await__(self) -> Any:
        return self._start().__await__()

    async def __aenter__(self) -> LocalStore:
        self._store = await self._start()
        return self._store

    async def __aexit__(self, *exc: object) -> None:
        if self._store is not None:
            await self._store.close()


def _require_file_name(name: str) -> None:
    """Refuse a store name that is not a valid file name.

    Once written to the journal, such a name would make every later start fail. This check is more lenient than
    `valid_store_name`, because existing embedded stores have names such as "my store".
    """
    try:
        # Earlier releases accepted a name such as "./data", whose file still lies in the right directory.
        encoded = os.fsencode(name).removeprefix(b"./")
        usable = len(encoded) <= _NAME_BYTES and b"/" not in encoded and b"\0" not in encoded
    except (TypeError, UnicodeEncodeError):
        usable = False
    if not usable:
        raise ConfigError(
            "store",
            f"{name!a} cannot be the name of a store: use up to 64 letters, digits, '_', '.' or '-', "
            "and pass a directory as data_dir",
        )


def open_store(
    name: str = "main",
    data_dir: str | Path = "./shoal-data",
    *,
    config: Config | None = None,
    means: Dependencies | None = None,
) -> _Opening:
    """Open the store `name` in this process, and create it in `data_dir` if it does not exist.

        async with shoal.open("my_store", data_dir="./data") as store: ...

    You can also await the result and call the store's `close` yourself. The store serves no HTTP, and uses the network
    only if `config` has the mode `cluster` or `jetstream`. `config` holds further settings, but its `data_dir` and
    `stores` are ignored. `means` is for tests: it replaces the node's clock, files and other dependencies.

    An embedded cluster member must be restarted if it falls so far behind that it needs a copy of the databases, and
    it cannot restart itself. Use `shoald` if that can happen.

    Raises ConfigError, and DataDirLocked if this process or another has already opened the directory.
    """
    _require_file_name(name)
    if not str(data_dir or "").strip():
        raise ConfigError("data_dir", f"must be the path of a directory, not {data_dir!r}")
    try:
        os.fsencode(data_dir)
    except UnicodeEncodeError as error:
        advice = f"the locale cannot encode {str(data_dir)!a}: start Python with PYTHONUTF8=1"
        raise ConfigError("data_dir", advice) from error
    settings = msgspec.structs.replace(
        config or Config(), data_dir=Path(data_dir), stores=(StoreConfig(name),)
    )

    means = means or Dependencies(installation="embedded")

    async def start() -> LocalStore:
        if settings.mode != "single":
            return await _open_in_cluster(settings, name, means)
        node = await Node.open(settings, dependencies=means)
        return _hand_over(node.store(name), node.close)

    return _Opening(start)


async def _open_in_cluster(config: Config, name: str, means: Dependencies) -> LocalStore:
    """Open the store as a member of a cluster. Waits until the cluster has created the store."""
    member: ClusterNode | JetStreamNode
    if config.mode == "jetstream":
        from shoal.jetstream.service import JetStreamNode

        member = await JetStreamNode.open(config, dependencies=means)
    else:
        from shoal.cluster.cluster_node import ClusterNode

        member = await ClusterNode.open(config, dependencies=means)
    try:
        await member.start()
        while name not in member.node.stores:
            if member.node.failed.done():
                member.node.failed.result()
            await asyncio.sleep(RETRY_INTERVAL_S)
    except BaseException:
        await member.close()
        raise
    return _hand_over(member.node.store(name), member.close)


def _hand_over(store: LocalStore, close_node: Callable[[], Awaitable[None]]) -> LocalStore:
    """Return the store for the application. It is closed once the application has dropped it and all its parts."""
    store.on_close = close_node
    # `settle` binds the store to this process and event loop, its *home*. A finalizer may run on any thread, so it uses
    # `home.call_soon` to get back to that loop. It is not run at exit, when the store may still be in use.
    home = store.settle()
    # Only the aliases below refer to the token, so it is collected with the last of them, which closes the store.
    token = _Token()
    weakref.finalize(token, home.call_soon, partial(run_detached, store.close)).atexit = False
    # The node refers to the store and its parts for as long as it runs, so the application gets aliases of them.
    return _alias(store, token=token, **{name: _alias(getattr(store, name), token=token) for name in _PARTS})


class _Token:
    """An object that lives as long as the application refers to a store."""


def _alias(original: T, **own: object) -> T:
    """Return another object that shares all attributes with `original`, except for those in `own`."""
    base: type = type(original)
    # Slots take precedence over `__dict__`, so the attributes in `own` stay out of the shared dictionary.
    alias: object = object.__new__(_with_slots(base, tuple(own)))
    alias.__dict__ = original.__dict__
    for name, value in own.items():
        setattr(alias, name, value)
    return cast("T", alias)


@cache
def _with_slots(base: type, names: tuple[str, ...]) -> type:
    return type(base.__name__, (base,), {"__slots__": names, "__doc__": base.__doc__})
