"""The rules for a Raft configuration: membership changes, quorums, and which member keys are valid.

Only one voter is added or removed at a time (Raft thesis 4.1, as corrected in 2015). A key becomes invalid when it is
replaced or its member is removed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from msgspec import structs

from shoal.raft.errors import ChangeRefused
from shoal.raft.log import Configuration, Member
from shoal.raft.retired import Retired, shortened

MEMBERS_MAX = 9
RETIRED_MAX: Final = 128
"""The maximum number of no longer accepted node keys that a configuration lists, across all members."""


def check_change(before: Configuration, after: Configuration) -> None:
    """Raise ChangeRefused if the change is invalid, for example if it changes two voters or leaves none."""
    if after.feature_level < before.feature_level:
        raise ChangeRefused("the feature level cannot be lowered: the log may hold entries that need it")
    ids = [member.node_id for member in after.members]
    if len(set(ids)) != len(ids):
        raise ChangeRefused("a node is listed twice")
    if len(ids) > MEMBERS_MAX:
        raise ChangeRefused(f"a cluster has at most {MEMBERS_MAX} members")
    known = {member.node_id: member.incarnation for member in before.members}
    if any(known.get(member.node_id, member.incarnation) != member.incarnation for member in after.members):
        raise ChangeRefused(
            "a node with a new data directory counts as a new member: remove the old one first"
        )
    voting_before = set(voters(before))
    voting_after = set(voters(after))
    if not voting_after:
        raise ChangeRefused("the last voter cannot be removed")
    if len(voting_before ^ voting_after) > 1:
        raise ChangeRefused("only one voter can be added or removed at a time")


def with_learner(before: Configuration, learner: Member) -> Configuration:
    """Return the configuration with `learner` added. Raises ChangeRefused if its node id is already in use."""
    found = before.find(learner.node_id)
    if found is not None:
        state = (
            "in the cluster"
            if found.incarnation == learner.incarnation
            else "a member, with a different data directory: remove it first"
        )
        raise ChangeRefused(f"{learner.node_id} is already {state}")
    return structs.replace(before, members=(*before.members, structs.replace(learner, voter=False)))


def with_voter(before: Configuration, node_id: str) -> Configuration:
    """The configuration with a learner promoted to voter. Raises ChangeRefused."""
    _require(before, node_id)
    members = (
        structs.replace(m, voter=True, stays_learner=False) if m.node_id == node_id else m
        for m in before.members
    )
    return structs.replace(before, members=tuple(members))


def with_learner_again(before: Configuration, node_id: str) -> Configuration:
    """Return the configuration with `node_id` demoted to learner, as needed after data loss. Raises ChangeRefused."""
    _require(before, node_id)
    members = (structs.replace(m, voter=m.voter and m.node_id != node_id) for m in before.members)
    return structs.replace(before, members=tuple(members))


def without(before: Configuration, node_id: str) -> Configuration:
    """Return the configuration with the member `node_id` removed. Raises ChangeRefused."""
    _require(before, node_id)
    return structs.replace(before, members=tuple(m for m in before.members if m.node_id != node_id))


def with_member(before: Configuration, member: Member) -> Configuration:
    """The configuration with a member's key and addresses updated. Raises ChangeRefused."""
    found = _require(before, member.node_id)
    kept = structs.replace(member, voter=found.voter, witness=found.witness, incarnation=found.incarnation)
    return structs.replace(
        before, members=tuple(kept if m.node_id == member.node_id else m for m in before.members)
    )


def with_level(before: Configuration, feature_level: int) -> Configuration:
    """The configuration with a new feature level."""
    return structs.replace(before, feature_level=feature_level)


def _require(configuration: Configuration, node_id: str) -> Member:
    if (found := configuration.find(node_id)) is not None:
        return found
    known = ", ".join(member.node_id for member in configuration.members) or "nobody"
    raise ChangeRefused(f"{node_id} is not a member; the members are {known}")


def voters(configuration: Configuration) -> list[str]:
    """The node ids of the voters."""
    return [member.node_id for member in configuration.members if member.voter]


def has_quorum(configuration: Configuration, node_ids: Collection[str]) -> bool:
    """Whether more than half of the voters are among `node_ids`. False if there are no voters."""
    having = sum(member.voter and member.node_id in node_ids for member in configuration.members)
    return having >= configuration.quorum


def matched_by_quorum(configuration: Configuration, matched: Mapping[str, int]) -> int:
    """Return the highest index that a majority of the voters have reached, or 0 if there are no voters."""
    held = sorted((matched.get(node_id, 0) for node_id in voters(configuration)), reverse=True)
    return held[configuration.quorum - 1] if held else 0


def holds_key(member: Member, key_hash: bytes) -> bool:
    """Return whether `key_hash` is the member's recorded key. Any key is accepted if none is recorded yet."""
    return member.key_hash in {b"", key_hash}


def is_retired(configuration: Configuration, key_hash: bytes) -> bool:
    """Whether this key was replaced by a newer one, or belonged to a member that was removed.

    In place of a key, pass a member's incarnation to learn whether the member has forked from this history.
    """
    return Retired.decode(configuration.retired_keys).includes(key_hash)


def after_change(before: Configuration, after: Configuration) -> Configuration:
    """Return the configuration `after`, with the keys of removed or rekeyed members added to `retired_keys`.

    If that list is full, its oldest keys are dropped.
    """
    # The field also holds the marks that identify the cluster's history. They are kept, and count towards the limit. Of
    # each retired key, it has only the first bytes of the hash (`shortened`), with the oldest key first.
    marks, retired_after = Retired.decode(after.retired_keys)
    already_retired = Retired.decode(before.retired_keys).identities + retired_after
    keys_after = {shortened(member.key_hash) for member in after.members}
    keys_before = (shortened(member.key_hash) for member in before.members)
    retired = [key for key in (*already_retired, *keys_before) if key and key not in keys_after]
    # In reverse order, a repeated key keeps its newest place, and the limit cuts off the oldest keys.
    newest_first = list(dict.fromkeys(reversed(retired)))[: RETIRED_MAX - len(marks)]
    return Retired(marks, tuple(reversed(newest_first))).stored_in(after)
