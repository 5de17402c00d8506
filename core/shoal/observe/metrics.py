"""Prometheus metrics, collected from telemetry events, a node's own counters and the kernel.

Each metric has one source, which declares it in a table without the prefix `shoal_`. A scrape fails if two sources
declare a metric, or if a source reports a metric that it has not declared. `METRICS` has the tables of the core.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeVar

from shoal import telemetry
from shoal.telemetry import EventName, Values

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

HANDLER_ID: Final = "shoal-metrics"
Kind = Literal["counter", "gauge", "histogram"]
T = TypeVar("T")


class Metric(NamedTuple):
    """A metric's kind, its help line, and the names of its labels."""

    kind: Kind
    doc: str
    labels: tuple[str, ...] = ()


class MetricSet(NamedTuple):
    """The metrics that one part of the node declares, and their values.

    A key of `values` is the metric's name followed by the values of its labels, as in `subscription_lag:main:billing`.
    """

    declared: Mapping[str, Metric]
    values: Mapping[str, float]


def merged(*parts: Mapping[str, T]) -> dict[str, T]:
    """Join tables or values of metrics. Raises ValueError if two of them have the same metric."""
    owners = Counter(name for part in parts for name in {key.partition(":")[0] for key in part})
    if shared := sorted(name for name, count in owners.items() if count > 1):
        raise ValueError(f"these metrics have more than one source: {', '.join(shared)}")
    return {key: value for part in parts for key, value in part.items()}


_STORE: Final = ("store",)
_SUBSCRIPTION: Final = ("store", "subscription")

_FROM_TELEMETRY: Final = {
    "appends_total": Metric("counter", "Successful appends, including repeated ones.", _STORE),
    "append_errors_total": Metric(
        "counter", "Well-formed appends that were refused or failed, by error code.", ("code",)
    ),
    "conflicts_total": Metric(
        "counter", "Appends refused because of a wrong expected version or a failed condition.", _STORE
    ),
    "append_duration_seconds": Metric("histogram", "Latency of appends."),
    "reads_total": Metric(
        "counter", "Pages read from one stream or from the whole store, also by the node itself.", _STORE
    ),
    "events_read_total": Metric("counter", "Events returned to readers.", _STORE),
    "read_duration_seconds": Metric("histogram", "Latency of reads."),
    "snapshots_saved_total": Metric("counter", "Snapshots saved.", _STORE),
    "snapshots_read_total": Metric("counter", "Snapshots loaded, the latest or by version.", _STORE),
    "journal_sync_duration_seconds": Metric("histogram", "Time to write and sync a batch of the journal."),
    "database_commit_duration_seconds": Metric("histogram", "Latency of SQLite commits."),
    "database_rows_total": Metric("counter", "Rows committed to SQLite.", _STORE),
    "task_restarts_total": Metric("counter", "Restarts of a task inside shoald.", ("task",)),
    "telemetry_handlers_failed_total": Metric("counter", "Telemetry handlers detached after an exception."),
}
_FROM_KERNEL: Final = {
    "bytes_written_total": Metric(
        "counter", "Bytes that this process wrote to disks, as the kernel counts them."
    ),
}
_FROM_NODE: Final = {
    "events_appended_total": Metric("counter", "Events appended. Every node of a cluster counts each event."),
    "event_bytes_total": Metric("counter", "Payload bytes of the events appended."),
    "entries_total": Metric("counter", "Log entries proposed. Concurrent appends share an entry."),
    "commands_total": Metric("counter", "Commands in the proposed log entries."),
    "refused_total": Metric("counter", "Writes that were refused because the queue or the disk was full."),
    "journal_bytes_total": Metric("counter", "Bytes written to the journal."),
    "journal_syncs_total": Metric("counter", "fdatasync calls of the journal."),
    "journal_sync_seconds_total": Metric("counter", "Time spent in fdatasync calls of the journal."),
    "journal_segments": Metric("gauge", "Segments of the journal."),
    "database_commits_total": Metric("counter", "SQLite commits."),
    "database_bytes": Metric(
        "gauge", "Size of a store's database, without SQLite's write-ahead log.", _STORE
    ),
    "database_free_bytes": Metric(
        "gauge", "Unused space in a store's database, which new events reuse or a vacuum releases.", _STORE
    ),
    "disk_full_in_seconds": Metric(
        "gauge", "Forecast of the time until the disk is full. Infinite if it is not known to fill up."
    ),
    "http_answers_total": Metric("counter", "HTTP responses sent, by status.", ("status",)),
    "appends_waiting": Metric("gauge", "Appends waiting in the queue."),
    "writer_backlog_rows": Metric("gauge", "Rows waiting to be written to SQLite."),
    "head_position": Metric("gauge", "Position of the last event.", _STORE),
    "problems": Metric("gauge", "Findings in the health report, by kind and level.", ("kind", "level")),
    "stores": Metric("gauge", "Number of stores on the node."),
    "is_leader": Metric("gauge", "1 if this node is the leader, otherwise 0."),
    "term": Metric("gauge", "The current Raft term, which rises by about 65,536 with each election."),
    "commit_index": Metric("gauge", "Index of the last log entry known to be committed."),
    "applied_index": Metric("gauge", "Index of the last log entry that was applied."),
    "lag_seconds": Metric("gauge", "How long this node has been behind the committed log."),
    "follower_lag_entries": Metric(
        "gauge", "Committed entries that a member lacks. Only the leader reports it.", ("node",)
    ),
    "peers_connected": Metric("gauge", "Other members that can be reached."),
    "quorum_margin": Metric(
        "gauge", "Voters that may fail without losing the quorum. Negative without a quorum."
    ),
    "subscription_lag": Metric(
        "gauge", "Unprocessed events that the node will deliver by itself.", _SUBSCRIPTION
    ),
    "subscription_in_flight": Metric("gauge", "Events delivered and not settled.", _SUBSCRIPTION),
    "subscription_parked": Metric(
        "gauge", "Events that are set aside until they are replayed or skipped.", _SUBSCRIPTION
    ),
    "subscription_delivered_total": Metric("counter", "Deliveries of events.", _SUBSCRIPTION),
    "subscription_redeliveries_total": Metric("counter", "Repeated deliveries of events.", _SUBSCRIPTION),
}
METRICS: Final[Mapping[str, Metric]] = merged(_FROM_TELEMETRY, _FROM_KERNEL, _FROM_NODE)
_UNRESTRICTED: Final = frozenset(
    {
        *("is_leader", "term", "commit_index", "applied_index", "lag_seconds", "follower_lag_entries"),
        *("peers_connected", "quorum_margin", "stores", "problems", "task_restarts_total"),
        *("http_answers_total", "append_duration_seconds", "read_duration_seconds"),
        "telemetry_handlers_failed_total",
    }
)
"""The metrics that a stream-restricted access token may read. The others would reveal data about other streams."""
_OF_EACH_STORE: Final = (
    *("appends_total", "conflicts_total", "reads_total", "events_read_total"),
    *("snapshots_saved_total", "snapshots_read_total"),
)
_CONFLICTS: Final = frozenset({"wrong-expected-version", "condition-failed"})
_BOUNDS_S: Final = (
    *(0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05),
    *(0.1, 0.2, 0.5, 1.0, 2.0, 5.0),
)
_BOUNDS_NS: Final = tuple(round(bound * 1e9) for bound in _BOUNDS_S)


def bytes_written() -> int | None:
    """Return the bytes this process has written to block devices (`write_bytes` in proc(5)), or None if unknown."""
    try:
        text = Path("/proc/self/io").read_text(encoding="ascii")
    except OSError:
        return None
    fields = dict(line.split(": ") for line in text.splitlines())
    return int(fields["write_bytes"])


class Histogram:
    """A histogram of durations with upper bounds in seconds. One thread writes it, and any thread may read it."""

    def __init__(self) -> None:
        self._counts = [0] * (len(_BOUNDS_NS) + 1)
        self._sum_ns = 0

    def observe_ns(self, duration_ns: int) -> None:
        """Count one duration."""
        self._counts[bisect_left(_BOUNDS_NS, duration_ns)] += 1
        self._sum_ns += duration_ns

    def buckets(self) -> list[tuple[str, float]]:
        """Cumulative counts with their bounds, in Prometheus's format."""
        total = 0
        buckets = []
        for bound, count in zip((*map(str, _BOUNDS_S), "+Inf"), self._counts, strict=True):
            total += count
            buckets.append((bound, float(total)))
        return buckets

    @property
    def sum_s(self) -> float:
        """The sum of all durations in seconds."""
        return self._sum_ns / 1e9


class _StoreCounters:
    """One store's append and read counters. They are plain attributes, because every operation updates them."""

    __slots__ = ("appends_total", "events_read_total", "reads_total")

    def __init__(self) -> None:
        self.appends_total = 0
        self.reads_total = 0
        self.events_read_total = 0


class Metrics:
    """Counts telemetry events while attached. `render` produces the response to a scrape."""

    def __init__(
        self, written: Callable[[], int | None] = bytes_written, handler_id: str = HANDLER_ID
    ) -> None:
        self._written = written
        self._handler_id = handler_id
        self._counts: Counter[tuple[str, str]] = Counter()
        """The key is a metric's name and the value of its label, or "" if it has no label."""
        self._stores: defaultdict[str, _StoreCounters] = defaultdict(_StoreCounters)
        self._histograms = {
            name: Histogram() for name, metric in METRICS.items() if metric.kind == "histogram"
        }
        self._append_durations = self._histograms["append_duration_seconds"]
        self._read_durations = self._histograms["read_duration_seconds"]
        self._handlers: dict[EventName, Callable[[Values, Values], None]] = {
            telemetry.APPEND_ENDED: self._append_ended,
            telemetry.STORE_READ: self._read_stop,
            telemetry.STREAM_READ_STOP: self._read_stop,
            telemetry.SNAPSHOT_CREATED: self._snapshot_created,
            telemetry.SNAPSHOT_READ: self._snapshot_read,
            telemetry.JOURNAL_SYNCED: self._journal_synced,
            telemetry.DATABASE_COMMITTED: self._database_committed,
            telemetry.TASK_RESTARTED: self._task_restarted,
            telemetry.HANDLER_FAILED: self._handler_failed,
        }

    def attach(self) -> None:
        """Start counting telemetry events. Raises AlreadyExists."""
        telemetry.attach(self._handler_id, self._handlers, self._handle)

    def detach(self) -> None:
        """Stop counting, and keep the counts. Raises NotFound."""
        telemetry.detach(self._handler_id)

    def render(
        self, stats: Mapping[str, float], *more: MetricSet, open_metrics: bool = False, names: bool = True
    ) -> tuple[bytes, str]:
        """Return the metrics page and its content type. Safe to call from any thread.

        `stats` is a copy of the node's counters, and `more` has those of its features. With `names=False`, metrics
        that reveal store activity are omitted. Raises ValueError if a metric has two sources or is not declared.
        """
        # prometheus_client takes 1.2 MB of memory, so it is imported only at the first scrape.
        from prometheus_client import (
            CONTENT_TYPE_LATEST,
            CollectorRegistry,
            ProcessCollector,
            generate_latest,
        )
        from prometheus_client.openmetrics import exposition

        written = self._written()
        sources = (
            MetricSet(_FROM_TELEMETRY, self._counted(stats)),
            MetricSet(_FROM_KERNEL, {} if written is None else {"bytes_written_total": written}),
            MetricSet(_FROM_NODE, stats),
            *more,
        )
        registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        collector: Collector = _Collector(partial(self._families, sources, names=names))
        registry.register(collector)
        if open_metrics:
            page: bytes = exposition.generate_latest(registry)  # type: ignore[no-untyped-call]
            return page, exposition.CONTENT_TYPE_LATEST
        return generate_latest(registry), CONTENT_TYPE_LATEST

    def _handle(self, event: EventName, measurements: Values, metadata: Values, _config: Any) -> None:
        self._handlers[event](measurements, metadata)

    def _append_ended(self, measurements: Values, metadata: Values) -> None:
        if (reason := metadata["reason"]) is None:
            self._stores[metadata["store_id"]].appends_total += 1
            self._append_durations.observe_ns(measurements["duration"])
            return
        self._counts["append_errors_total", reason] += 1
        if reason in _CONFLICTS:
            self._counts["conflicts_total", metadata["store_id"]] += 1

    def _read_stop(self, measurements: Values, metadata: Values) -> None:
        store = self._stores[metadata["store_id"]]
        store.reads_total += 1
        store.events_read_total += measurements["event_count"]
        self._read_durations.observe_ns(measurements["duration"])

    def _snapshot_created(self, _measurements: Values, metadata: Values) -> None:
        self._counts["snapshots_saved_total", metadata["store_id"]] += 1

    def _snapshot_read(self, _measurements: Values, metadata: Values) -> None:
        self._counts["snapshots_read_total", metadata["store_id"]] += 1

    def _journal_synced(self, measurements: Values, _metadata: Values) -> None:
        self._histograms["journal_sync_duration_seconds"].observe_ns(measurements["duration"])

    def _database_committed(self, measurements: Values, metadata: Values) -> None:
        self._counts["database_rows_total", metadata["store_id"]] += measurements["row_count"]
        self._histograms["database_commit_duration_seconds"].observe_ns(measurements["duration"])

    def _task_restarted(self, _measurements: Values, metadata: Values) -> None:
        self._counts["task_restarts_total", metadata["task"]] += 1

    def _handler_failed(self, measurements: Values, _metadata: Values) -> None:
        self._counts["telemetry_handlers_failed_total", ""] += measurements["count"]

    def _counted(self, stats: Mapping[str, float]) -> dict[str, float]:
        """Return the values of the counters that telemetry events feed."""
        # Start at 0, because Prometheus sees no increase in the first sample of a series.
        stores = [key.partition(":")[2] for key in stats if key.startswith("head_position:")]
        values: dict[str, float] = {f"{name}:{store}": 0 for name in _OF_EACH_STORE for store in stores}
        values["telemetry_handlers_failed_total"] = 0
        for (name, label), count in dict(self._counts).items():  # a copy, since other threads keep counting
            values[f"{name}:{label}" if label else name] = count
        for store, counters in dict(self._stores).items():
            values |= {f"{name}:{store}": getattr(counters, name) for name in _StoreCounters.__slots__}
        return values

    def _families(self, sources: Sequence[MetricSet], *, names: bool) -> Iterator[Any]:
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

        declared = merged(*(source.declared for source in sources))
        for name, samples in sorted(merged(*map(_samples, sources)).items()):
            if not names and name not in _UNRESTRICTED:
                continue
            metric = declared[name]
            family = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            shown = family(f"shoal_{name}", metric.doc, labels=metric.labels)
            for labels, value in samples:
                shown.add_metric(labels, value)
            yield shown
        for name, histogram in self._histograms.items():
            if not names and name not in _UNRESTRICTED:
                continue
            durations = HistogramMetricFamily(f"shoal_{name}", METRICS[name].doc)
            durations.add_metric([], histogram.buckets(), histogram.sum_s)
            yield durations


def _samples(source: MetricSet) -> dict[str, list[tuple[list[str], float]]]:
    """Group a source's values by metric. Raises ValueError if one does not match the source's declarations."""
    samples: dict[str, list[tuple[list[str], float]]] = {}
    for key, value in sorted(source.values.items()):
        name, colon, rest = key.partition(":")
        if (metric := source.declared.get(name)) is None:
            raise ValueError(f"the metric {name} is reported by a source that does not declare it")
        labels = rest.split(":", len(metric.labels) - 1) if colon else []  # the last label may contain colons
        if len(labels) != len(metric.labels):
            raise ValueError(f"{key} does not have the labels that its metric declares: {metric.labels}")
        samples.setdefault(name, []).append((labels, value))
    return samples


class _Collector:
    """The collector interface that prometheus_client requires."""

    def __init__(self, families: Callable[[], Iterator[Any]]) -> None:
        self.collect = families
