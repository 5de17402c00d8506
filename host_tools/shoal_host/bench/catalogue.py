"""Maps the name of each benchmark scenario to the scenario, in the order of the report."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from shoal_host.bench.harness.bench import Scenario
from shoal_host.bench.scenarios import (
    acceleration,
    acks,
    backup,
    causation,
    connectors,
    export,
    first_view,
    footprint,
    http,
    idle,
    interleaved,
    microcontroller,
    other_stores,
    programs,
    projections,
    push,
    reads,
    release,
    removal,
    retention,
    roll_ups,
    series,
    shop,
    subscriptions,
    wear,
    writes,
)
from shoal_host.bench.scenarios.cluster import comparison, disks, embedded, jetstream, outages
from shoal_host.bench.scenarios.costs import bulk, bystanders, filters, unchanged

SCENARIOS: Final[Mapping[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        Scenario("append-1", "1 writer, 1 event per append", writes.one_writer),
        Scenario("append-64", "64 writers, 1 event per append", writes.many_writers),
        Scenario("append-batch-100", "1 writer, 100 events per append", partial(writes.batched, 100)),
        Scenario("append-batch-1000", "1 writer, 1,000 events per append", partial(writes.batched, 1_000)),
        Scenario("http", "64 connections, 1 event per request", http.appends),
        Scenario("read-pages", "read a stream in pages of 1,000 events", reads.pages),
        Scenario("read-type", "read by event type from a small and a large store", reads.by_type),
        Scenario("append-long-stream", "append to a long stream and to a new stream", reads.long_stream),
        Scenario("subscription-latency", "time from an append to its delivery", subscriptions.latency),
        Scenario(
            "subscription-catch-up",
            "1 and 50 consumers work through a store's backlog",
            subscriptions.catch_up,
        ),
        Scenario("subscription-live-sse", "events pushed over HTTP as they are appended", push.live),
        Scenario("subscription-idle", "1,000 idle subscriptions and 64 writers", idle.idle),
        Scenario("subscription-acks", "single, batched and lazily persisted acks", acks.acks),
        Scenario("blocking", "consumers and tails of shoal.sync", programs.blocking),
        Scenario("decide", "load, decide and append, compared with eventsourcing", programs.decisions),
        Scenario(
            "shop", "a shop's commands, compared with eventsourcing on SQLite and PostgreSQL", shop.rows
        ),
        Scenario(
            "projection", "a rebuild into SQLite, compared with a tail and eventsourcing", projections.rows
        ),
        Scenario("memory", "RSS of shoald, idle and after many events", footprint.resident),
        Scenario("start", "time from process start to the first append", footprint.first_append),
        Scenario("wear", "bytes to disk per event", wear.batches),
        Scenario("wear-slow", "bytes to disk per event at one event a second", wear.slowly),
        Scenario(
            "cluster",
            "three nodes: appends and linearizable reads, on the leader and on a follower",
            embedded.rows,
        ),
        Scenario(
            "cluster-http", "three nodes, 64 connections, compared with etcd and NATS", comparison.appends
        ),
        Scenario("cluster-killed", "three nodes: the leader killed repeatedly", outages.killed),
        Scenario("cluster-paused", "three nodes: the leader paused", outages.paused),
        Scenario("cluster-slow-disk", "three nodes: elections while disks are slow or stall", disks.slow),
        Scenario("cluster-hung-disk", "three nodes: the leader's disk hangs for 10 s", disks.hung),
        Scenario("jetstream", "on NATS: embedded appends, compared with nats-py and Raft", jetstream.appends),
        Scenario("jetstream-http", "on NATS: HTTP compared with Raft; CPU time per event", jetstream.http),
        Scenario("jetstream-killed", "on NATS: the leader killed repeatedly", jetstream.killed),
        Scenario(
            "jetstream-new-node", "on NATS: a new node starts from a large database copy", jetstream.new_node
        ),
        Scenario("backup", "backups, and appends during them", backup.rows),
        Scenario("backup-rounds", "what a directory of backups costs each minute", backup.round_rows),
        Scenario("removal", "appends while many old events are removed", removal.rows),
        Scenario("removal-wear", "bytes to disk while half of a store is removed", removal.bytes_written),
        Scenario(
            "interleaved", "50 interleaved streams: verification, new nodes, a pattern", interleaved.rows
        ),
        Scenario("first-view", "the first latest values and charts of 50 streams", first_view.rows),
        Scenario("retention", "CPU time of a retention policy over many streams", retention.rows),
        Scenario("mqtt-cpu", "CPU time per MQTT reading, with alarms and retention", retention.mqtt_rows),
        Scenario("idle", "wake-ups of an idle node", idle.wake_ups),
        Scenario("roll-up-size", "bytes at rest for one rolled-up hour", roll_ups.size),
        Scenario("roll-up-series", "a series of ten years of roll-ups, and of one", roll_ups.years),
        Scenario("accel", "the native and the pure versions of shoal.accel", acceleration.modules),
        Scenario("aggregate", "the aggregate of a long stream over HTTP", acceleration.long_aggregate),
        Scenario("causation", "a chain of causes in a small and a large store", causation.chain),
        Scenario("series", "unsampled time series queries on a short and a long stream", series.repeated),
        Scenario("export", "export and import, compared with reading and appending", export.rows),
        Scenario("bulk", "export, tail, restore and tables, compared with sqlite3, csv and json", bulk.rows),
        Scenario("filter", "reads by types, tags and patterns, compared with reads of all", filters.rows),
        Scenario(
            "bystanders", "writes beside tails, subscriptions and alarms of other events", bystanders.rows
        ),
        Scenario("unchanged", "repeated latest values, and a policy with nothing due", unchanged.rows),
        Scenario(
            "microcontroller", "uploads from MicroPython, compared with the HTTP API", microcontroller.rows
        ),
        Scenario("mqtt-in", "an MQTT input, compared with a bare subscriber", connectors.mqtt_in),
        Scenario(
            "mqtt-split", "readings that are split from lists, compared with flat ones", connectors.mqtt_split
        ),
        Scenario("mqtt-gather", "bytes to disk per MQTT reading, with --gather", connectors.mqtt_gathered),
        Scenario("line-protocol", "line protocol, compared with appending", connectors.line_protocol),
        Scenario(
            "output-postgresql", "an output to PostgreSQL, compared with COPY", connectors.to_postgresql
        ),
        Scenario(
            "output-shoal",
            "an output connector to another node, compared with direct appends",
            connectors.to_shoal,
        ),
        Scenario("output-memory", "RSS with a large and a small backlog", connectors.backlog_memory),
        Scenario("peers", "the same appends in shoal, eventsourcing and umadb", other_stores.others),
        Scenario("release", "appends and reads, compared with the version in --release", release.rows),
    )
}
ON_REQUEST: Final = (
    "read-type",
    "append-long-stream",
    "subscription-idle",
    "wear-slow",
    "cluster-slow-disk",
    "accel",
    "aggregate",
    "causation",
    "series",
    "output-memory",
)
"""The scenarios that the default run leaves out.

Each confirms a property of the design, such as that a cost does not grow with the store. That matters to somebody who
changes the code, but not to the choice of a machine or a setup.
"""
CLUSTER: Final = tuple(name for name in SCENARIOS if name.partition("-")[0] == "cluster")
"""The scenarios that use three nodes."""
HEADLINE: Final = ("http", "subscription-catch-up", "shop", "cluster-http", "peers", "release")
"""The scenarios that compare shoal's speed with that of other products, or of an earlier shoal release."""
