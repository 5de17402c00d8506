"""Retention policies, which say what is removed automatically. They are part of the replicated state of a store."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from shoal.base.wildcard import compile_wildcard, overlap
from shoal.errors import InvalidRequest, NotFound
from shoal.model.encoding.names import SYSTEM_PREFIX, check_subscription_name, check_text
from shoal.types import (
    ARCHIVE_NAME,
    MAX_VERSION,
    ArchivingPolicy,
    Limits,
    RetentionPlan,
    RetentionPolicy,
    RollUpPolicy,
    Snapshot,
)

POLICIES_MAX: Final = 100
"""The maximum number of policies in one store."""
KEPT_AFTER_SNAPSHOT: Final = 10_000
"""Retention does not remove the events after a stream's latest snapshot, if there are at most this many.

If there are more, retention ignores the snapshot. Otherwise an outdated snapshot could make the disk fill up.
"""

DAY_MS: Final = 86_400_000

_LIMITS: Final = ("max_age_ms", "max_count", "max_bytes")


def check_policy(policy: RetentionPolicy, limits: Limits) -> RetentionPolicy:
    """Check a policy and return it. Raises InvalidRequest."""
    check_subscription_name(policy.name, limits)
    check_text(policy.pattern, limits.stream_id_bytes, "pattern")
    given = {name: getattr(policy, name) for name in _LIMITS}
    if all(limit is None for limit in given.values()):
        raise InvalidRequest("set at least one of max_age_ms, max_count and max_bytes", pointer="max_bytes")
    for name, limit in given.items():
        if limit is not None:
            _check_limit(name, limit)
    check_archive(policy.archive)
    return policy


def check_archive(name: object) -> None:
    """Raise InvalidRequest unless `name` is None or can be the name of an archive."""
    if name is not None and not (isinstance(name, str) and re.fullmatch(ARCHIVE_NAME, name)):
        raise InvalidRequest(
            "archive must be the NAME of a directory in the node's configuration (shoald --archive NAME=DIR), such as "
            "usb, and not a path",
            pointer="archive",
        )


def with_archive(policy: RetentionPolicy, archive: str | None) -> RetentionPolicy:
    """Return a copy of `policy` that uses `archive`.

    If `archive` is None, the result is a plain `RetentionPolicy`, which earlier releases can also read.
    """
    fields = (policy.name, policy.pattern, policy.max_age_ms, policy.max_count, policy.max_bytes)
    return RetentionPolicy(*fields) if archive is None else ArchivingPolicy(*fields, archive)


def check_roll_up(roll_up_ms: object) -> None:
    """Raise InvalidRequest unless `roll_up_ms` is None, 0, or whole seconds that divide a day."""
    if roll_up_ms is None or (type(roll_up_ms) is int and roll_up_ms == 0):
        return
    if type(roll_up_ms) is not int or roll_up_ms < 0 or roll_up_ms % 1_000 or DAY_MS % roll_up_ms:
        raise InvalidRequest(
            "roll_up_ms must be whole seconds that divide a day, such as 3600000 for an hour, or 0 to end roll-ups",
            pointer="roll_up_ms",
        )


def with_roll_up(policy: RetentionPolicy, roll_up_ms: int | None) -> RetentionPolicy:
    """Return `policy` as users see it if its roll-ups have this interval. None and 0 mean that it has none."""
    if not roll_up_ms:
        return with_archive(policy, policy.archive)
    limits = (policy.max_age_ms, policy.max_count, policy.max_bytes)
    return RollUpPolicy(policy.name, policy.pattern, *limits, policy.archive, roll_up_ms)


def archives_of(policies: Sequence[RetentionPolicy], stream_id: str) -> set[str]:
    """Return the archives that must hold a stream's events before they are removed."""
    return {each.archive for each in policies if each.archive is not None and governs(each, stream_id)}


def governs(policy: RetentionPolicy, stream_id: str) -> bool:
    """Return whether a policy applies to a stream. Wildcards never match a leading `$`."""
    same_kind = policy.pattern.startswith(SYSTEM_PREFIX) == stream_id.startswith(SYSTEM_PREFIX)
    return same_kind and bool(compile_wildcard(policy.pattern)(stream_id))


def _check_limit(name: str, limit: Any) -> None:
    if type(limit) is not int or not 1 <= limit <= MAX_VERSION:
        raise InvalidRequest(f"{name} must be a whole number from 1 to {MAX_VERSION}", pointer=name)


def overrules(policy: RetentionPolicy, other: RetentionPolicy) -> bool:
    """Return whether `policy` can remove events that `other` would keep.

    That is the case if `policy` has a stricter limit, and some stream id could match both patterns.
    """
    limits = ((getattr(policy, name), getattr(other, name)) for name in _LIMITS)
    stricter = any(own is not None and (others is None or own < others) for own, others in limits)
    return stricter and policy.name != other.name and share_streams(policy.pattern, other.pattern)


def share_streams(one: str, other: str) -> bool:
    """Return whether some stream id matches both patterns. Wildcards never match a leading `$`."""
    system = one.startswith(SYSTEM_PREFIX)
    return system == other.startswith(SYSTEM_PREFIX) and overlap(one, other, "" if system else SYSTEM_PREFIX)


def with_conflicts(plan: RetentionPlan, policies: Sequence[RetentionPolicy]) -> RetentionPlan:
    """Return a copy of the retention `plan` that names the policies with which it conflicts.

    `overrules` lists the policies that would keep events which this plan may remove. `overruled_by` lists the policies
    that may remove events which this plan would keep.
    """
    return msgspec.structs.replace(
        plan,
        overrules=[other.name for other in policies if overrules(plan, other)],
        overruled_by=[other.name for other in policies if overrules(other, plan)],
    )


def end_limited_by_snapshot(latest: Snapshot | None, first: int, end: int, last: int) -> int:
    """Return the first version that retention must keep, in a stream whose versions run from `first` to `last`.

    The policy alone would keep the events from version `end`. The events after the snapshot `latest` are kept too,
    because aggregation needs them. The snapshot is ignored if more than `KEPT_AFTER_SNAPSHOT` events follow it, or if
    some of those events are already removed.
    """
    if latest is None or latest.version + 1 < first or last - latest.version > KEPT_AFTER_SNAPSHOT:
        return end
    return min(end, latest.version + 1)


def with_policy(
    policies: tuple[RetentionPolicy, ...], policy: RetentionPolicy
) -> tuple[RetentionPolicy, ...]:
    """Return `policies` with `policy` added, replacing any policy of the same name.

    Raises InvalidRequest if that would make more than `POLICIES_MAX` policies.
    """
    changed = {each.name: each for each in policies} | {policy.name: policy}
    if len(changed) > POLICIES_MAX:
        raise InvalidRequest(
            f"a store can have at most {POLICIES_MAX} retention policies: remove one first", pointer="name"
        )
    return tuple(changed[name] for name in sorted(changed))


def without_policy(policies: tuple[RetentionPolicy, ...], name: str) -> tuple[RetentionPolicy, ...]:
    """Return `policies` without the policy called `name`. Raises NotFound."""
    removed = policy_named(policies, name)
    return tuple(each for each in policies if each is not removed)


def policy_named(policies: Sequence[RetentionPolicy], name: str) -> RetentionPolicy:
    """Return the policy called `name`. Raises NotFound."""
    for policy in policies:
        if policy.name == name:
            return policy
    raise NotFound(f"there is no retention policy {name!r}", retention=name)
