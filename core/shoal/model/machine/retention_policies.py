"""Retention policies, which say what is removed automatically. They are part of the replicated state of a store."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from shoal.base.wildcard import compile_wildcard, covers, overlap
from shoal.errors import InvalidRequest, NotFound
from shoal.model.encoding.names import SYSTEM_PREFIX, check_subscription_name, check_text
from shoal.types import (
    ARCHIVE_NAME,
    MAX_VERSION,
    ArchivingPolicy,
    BuiltInPolicy,
    Limits,
    RetentionPlan,
    RetentionPolicy,
    RollUpPolicy,
)

POLICIES_MAX: Final = 100
"""The maximum number of policies in one store."""

DAY_MS: Final = 86_400_000

BUILT_IN_ROLL_UP_MS: Final = 3_600_000

_BUILT_IN_MARK: Final = MAX_VERSION + 1
"""The `max_count` that marks a built-in policy in the log and in the database.

No user can set this count, and no stream can reach it. So every release can read such a policy and applies its real
limit, and the mark is lost as soon as a user of any release sets the policy again.
"""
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


def check_force(force: object) -> None:
    """Raise InvalidRequest unless `force` is a boolean, because a text such as "no" would count as true."""
    if not isinstance(force, bool):
        raise InvalidRequest("force must be true or false", pointer="force")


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


def built_in_policy(name: str, max_bytes: int | None) -> BuiltInPolicy:
    """Return one of shoal's own policies. Each has its pattern as its name, and limits only the size."""
    return BuiltInPolicy(name, name, max_bytes=max_bytes)


def to_stored(policy: RetentionPolicy) -> RetentionPolicy:
    """Return `policy` in the form that the log and the database have. Its roll-ups are stored separately."""
    plain = with_archive(policy, policy.archive)
    return msgspec.structs.replace(plain, max_count=_BUILT_IN_MARK) if policy.built_in else plain


def from_stored(policy: RetentionPolicy) -> RetentionPolicy:
    """Undo `to_stored`."""
    if policy.max_count == _BUILT_IN_MARK:
        return built_in_policy(policy.name, policy.max_bytes)
    return with_archive(policy, policy.archive)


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
    if policy.built_in:
        return msgspec.structs.replace(policy, roll_up_ms=roll_up_ms or None)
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


def gives_way(policy: RetentionPolicy, policies: Sequence[RetentionPolicy], stream_id: str) -> bool:
    """Return whether `policy` is built in, and one of the owner's among `policies` applies to the stream."""
    return policy.built_in and any(not each.built_in and governs(each, stream_id) for each in policies)


def _check_limit(name: str, limit: Any) -> None:
    if type(limit) is not int or not 1 <= limit <= MAX_VERSION:
        raise InvalidRequest(f"{name} must be a whole number from 1 to {MAX_VERSION}", pointer=name)


def overrules(policy: RetentionPolicy, other: RetentionPolicy) -> bool:
    """Return whether `policy` can remove events that `other` would keep.

    That is the case if `policy` has a stricter limit, and some stream id could match both patterns. Built-in
    policies give way instead.
    """
    if policy.built_in or other.built_in:
        return False
    limits = ((getattr(policy, name), getattr(other, name)) for name in _LIMITS)
    stricter = any(own is not None and (others is None or own < others) for own, others in limits)
    return stricter and policy.name != other.name and share_streams(policy.pattern, other.pattern)


def share_streams(one: str, other: str) -> bool:
    """Return whether some stream id matches both patterns. Wildcards never match a leading `$`."""
    system = one.startswith(SYSTEM_PREFIX)
    return system == other.startswith(SYSTEM_PREFIX) and overlap(one, other, "" if system else SYSTEM_PREFIX)


def is_narrower(one: str, other: str) -> bool:
    """Return whether the pattern `other` matches every stream id that `one` matches, as it does if they are equal."""
    if one.startswith(SYSTEM_PREFIX) != other.startswith(SYSTEM_PREFIX):
        return False
    # No id is empty, and a wildcard never matches a leading `$`. In both cases, the first star needs a character.
    if one.startswith("*") and one.lstrip("*")[:1] in {"", SYSTEM_PREFIX}:
        one = f"?{one}"
    return covers(other, one)


def overruled_narrower(policy: RetentionPolicy, policies: Sequence[RetentionPolicy]) -> list[str]:
    """Return the names of the narrower ones of `policies` that `policy` overrules."""
    return [
        each.name
        for each in policies
        if overrules(policy, each) and is_narrower(each.pattern, policy.pattern)
    ]


def check_overruling(policy: RetentionPolicy, policies: Sequence[RetentionPolicy]) -> None:
    """Raise InvalidRequest if `policy` would overrule a narrower one of `policies`, or a wider one would overrule it.

    A policy of the owner passes if it keeps its pattern and its limits.
    """
    plain = with_archive(policy, None)
    if any(not each.built_in and with_archive(each, None) == plain for each in policies):
        return
    narrower = overruled_narrower(policy, policies)
    wider = [
        each.name
        for each in policies
        if overrules(each, policy) and is_narrower(policy.pattern, each.pattern)
    ]
    if narrower:
        problem = f"would remove events that {_named(narrower)} is meant to keep"
    elif wider:
        problem = f"would not keep its events, because {_named(wider)} can remove them earlier"
    else:
        return
    raise InvalidRequest(
        f"policy {policy.name!r} {problem}. All policies that match a stream apply, so choose patterns that do not "
        "overlap, or give the narrower policy each limit of the wider one, or a stricter one. To accept the loss, pass "
        "--force (force=True in Python, force: true over HTTP)",
        pointer="force",
        overrules=narrower,
        overruled_by=wider,
    )


def _named(names: Sequence[str]) -> str:
    return f"policy {names[0]!r}" + (f" (like {len(names) - 1} more)" if names[1:] else "")


def with_conflicts(plan: RetentionPlan, policies: Sequence[RetentionPolicy]) -> RetentionPlan:
    """Return a copy of the retention `plan` that names the policies with which it conflicts.

    `overrules` lists the policies that would keep events which this plan may remove. `overruled_by` lists the policies
    that may remove events which this plan would keep. `policies` must include the planned one.
    """
    policy = policy_named(policies, plan.name)
    return msgspec.structs.replace(
        plan,
        overrules=[other.name for other in policies if overrules(policy, other)],
        overruled_by=[other.name for other in policies if overrules(other, policy)],
        built_in=policy.built_in,
    )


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
