"""Configures the `eventsourcing` library with an empty store: embedded, or served by a node in another thread."""

from __future__ import annotations

import os
from functools import partial
from itertools import count

import pytest
from eventsourcing.utils import clear_topic_cache

import shoal.sync
from shoal.adapters.eventsourcing.datastore import _SHARED, Datastore
from shoal.config import Config, HttpConfig, StorageConfig
from shoal.server.shoald import Shoald
from shoal.sync.loop import LoopThread

SMALL_FILES = StorageConfig(segment_bytes=16 * 1024 * 1024, reserve_bytes=1024 * 1024)

_names = (f"library-{number}" for number in count())


@pytest.fixture(scope="module")
def node_loop():
    loop = LoopThread()
    yield loop
    loop.stop()


@pytest.fixture(scope="module")
def shoald(node_loop, tmp_path_factory):
    config = Config(
        data_dir=tmp_path_factory.mktemp("node"),
        listen="127.0.0.1:0",
        telemetry_handlers=(),
        storage=SMALL_FILES,
        http=HttpConfig(max_stores=10_000),
    )
    running = Shoald(config)
    node_loop.call(running.__aenter__())
    yield running
    node_loop.call(running.__aexit__(None, None, None))


@pytest.fixture
def no_store(monkeypatch):
    """Configures `eventsourcing` to use shoal's adapter, but without naming a store."""
    for name in [name for name in os.environ if name.startswith("SHOAL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PERSISTENCE_MODULE", "shoal.adapters.eventsourcing")
    releases, construct = [], Datastore.__init__

    def construct_and_record(datastore, env):
        construct(datastore, env)
        releases.append(datastore._release)

    monkeypatch.setattr(Datastore, "__init__", construct_and_record)
    yield
    # The `eventsourcing` test cases leave applications open. Release their stores now, or garbage collection would
    # close them during a later test.
    for release in releases:
        release()
    # The garbage collector may be closing a store in another thread. Wait for that, before its directory is removed.
    for store in list(_SHARED._stores.values()):
        store.close()
    # `eventsourcing` caches classes by name and refuses duplicates, which repeated tests would create.
    clear_topic_cache()


@pytest.fixture
def embedded(no_store, monkeypatch, tmp_path):
    monkeypatch.setattr(shoal.sync, "open", partial(shoal.sync.open, config=Config(storage=SMALL_FILES)))
    monkeypatch.setenv("SHOAL_DATA_DIR", str(tmp_path / "data"))


@pytest.fixture
def remote(no_store, monkeypatch, node_loop, shoald):
    name = next(_names)
    node_loop.call(shoald._node.create_store(name))
    monkeypatch.setenv("SHOAL_URL", shoald.urls[0])
    monkeypatch.setenv("SHOAL_STORE", name)
    yield
    node_loop.call(shoald._node.drop_store(name))


@pytest.fixture(params=["embedded", "remote"])
def either(request):
    request.getfixturevalue(request.param)
