"""Retention policies, which say what is removed automatically. They are part of the replicated state of a store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from shoal.base.wildcard import overlap
from shoal.errors import InvalidRequest, NotFound
from shoal.model.encoding.names import SYSTEM_PREFIX, check_subscription_name, check_text
from shoal.types import MAX_VERSION, Limits, RetentionPlan, RetentionPolicy, Snapshot

MOST: Final = 100
"""The highest number of policies in one store."""
KEPT_AFTER_SNAPSHOT: Final = 10_000
"""A snapshot protects at most this many later events from removal, so that a stale snapshot cannot fill the disk."""

_LIMITS: Final = ("max_age_ms", "max_count", "max_bytes")


def check_policy(policy: RetentionPolicy, limits: Limits) -> RetentionPolicy:
    """Check a policy and return it. Raises InvalidRequest."""
    check_subscription_name(policy.name, limits)
    check_text(policy.pattern, limits.stream_id_bytes, "pattern")
    given = {name: getattr(policy, name) for name in _LIMITS}
    if all(limit is None for limit in given.values()):
        raise InvalidRequest("give at least one of max_age_ms, max_count and max_bytes", pointer="max_bytes")
    for name, limit in given.items():
        if limit is not None:
            _check_limit(name, limit)
    return policy


def _check_limit(name: str, limit: Any) -> None:
    if type(limit) is not int or not 1 <= limit <= MAX_VERSION:
        raise InvalidRequest(f"{name} must be a whole number from 1 to {MAX_VERSION}", pointer=name)


def overrules(policy: RetentionPolicy, other: RetentionPolicy) -> bool:
    """Whether a policy can remove events that another one would keep, in any stream that could exist.

    Limits of different kinds cannot be compared: ten events may be a second or a year old.
    """
    limits = ((getattr(policy, name), getattr(other, name)) for name in _LIMITS)
    stricter = any(own is not None and (others is None or own < others) for own, others in limits)
    return stricter and policy.name != other.name and _share_streams(policy.pattern, other.pattern)


def _share_streams(one: str, other: str) -> bool:
    """Wildcards do not match the beginning of a system stream's id."""
    system = one.startswith(SYSTEM_PREFIX)
    return system == other.startswith(SYSTEM_PREFIX) and overlap(one, other, "" if system else SYSTEM_PREFIX)


def with_conflicts(plan: RetentionPlan, policies: Sequence[RetentionPolicy]) -> RetentionPlan:
    """The plan with the names of the policies that it overrules, and of those that overrule it."""
    return msgspec.structs.replace(
        plan,
        overrules=[other.name for other in policies if overrules(plan, other)],
        overruled_by=[other.name for other in policies if overrules(other, plan)],
    )


def end_behind_snapshot(latest: Snapshot | None, first: int, end: int, last: int) -> int:
    """Return the first version to keep in a stream of versions `first` to `last`, if the limits would keep from `end`.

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
