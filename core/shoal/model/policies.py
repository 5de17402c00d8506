"""Retention policies, which say what is removed automatically. They are part of the replicated state of a store."""

from __future__ import annotations

from typing import Any, Final

from shoal.errors import InvalidRequest, NotFound
from shoal.model.definitions import check_subscription_name
from shoal.model.names import check_text
from shoal.types import MAX_VERSION, Limits, RetentionPolicy, Snapshot

MOST: Final = 100
"""The highest number of policies in one store."""
KEPT_AFTER_SNAPSHOT: Final = 10_000
"""How many events may follow a snapshot that still keeps them. One that nobody renews must not fill the disk."""


def check_policy(policy: RetentionPolicy, limits: Limits) -> RetentionPolicy:
    """Check a policy and return it. Raises InvalidRequest."""
    check_subscription_name(policy.name, limits)
    check_text(policy.pattern, limits.stream_id_bytes, "pattern")
    given = {name: getattr(policy, name) for name in ("max_age_ms", "max_count", "max_bytes")}
    if all(limit is None for limit in given.values()):
        raise InvalidRequest("give at least one of max_age_ms, max_count and max_bytes", pointer="max_bytes")
    for name, limit in given.items():
        if limit is not None:
            _check_limit(name, limit)
    return policy


def _check_limit(name: str, limit: Any) -> None:
    if type(limit) is not int or not 1 <= limit <= MAX_VERSION:
        raise InvalidRequest(f"{name} must be a whole number from 1 to {MAX_VERSION}", pointer=name)


def end_behind_snapshot(latest: Snapshot | None, first: int, end: int, last: int) -> int:
    """The first version to keep of those from `first` to `last`, if age or count would remove all before `end`.

    The events after a recent snapshot stay, because the stream could never be aggregated again without them.
    """
    if latest is None or latest.version + 1 < first or last - latest.version > KEPT_AFTER_SNAPSHOT:
        return end
    return min(end, latest.version + 1)


def with_policy(
    policies: tuple[RetentionPolicy, ...], policy: RetentionPolicy
) -> tuple[RetentionPolicy, ...]:
    """The policies with this one added, or replaced if the name exists. Raises InvalidRequest if there are too many."""
    changed = {each.name: each for each in policies} | {policy.name: policy}
    if len(changed) > MOST:
        raise InvalidRequest(
            f"a store has at most {MOST} retention policies: remove one first", pointer="name"
        )
    return tuple(changed[name] for name in sorted(changed))


def without_policy(policies: tuple[RetentionPolicy, ...], name: str) -> tuple[RetentionPolicy, ...]:
    """The policies without the one of that name. Raises NotFound."""
    if all(each.name != name for each in policies):
        raise NotFound(f"there is no retention policy {name!r}", retention=name)
    return tuple(each for each in policies if each.name != name)
