"""Mutants that break the rules of a cluster on purpose. The simulation must detect each of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from shoal.cluster import admission, handover, member_progress, stale_members
from shoal.cluster.admission import Admission
from shoal.cluster.monitor import ClusterMonitor
from shoal.consensus.driver import RaftDriver, ResponseTime
from shoal.errors import ShoalError
from shoal.node import resources
from shoal.node.forks import Forks
from shoal.raft import replication
from shoal.raft.messages import Ready
from shoal.store.pipeline.forwarding import Forwarding
from shoal.store.pipeline.sequencer import Sequencer
from tests.support.disk.power_cut import RecordingFiles


def _one_is_a_quorum(_configuration: Any, matched: Any) -> int:
    return max(matched.values(), default=0)


def _sent_before_it_is_durable(carry_out: Callable[[RaftDriver, Ready], None]) -> Callable[..., None]:
    def mutant(self: RaftDriver, ready: Ready) -> None:
        ready.messages.extend(ready.after)
        ready.after.clear()
        carry_out(self, ready)

    return mutant


def _late_is_not_applied(expire: Callable[..., None]) -> Callable[..., None]:
    def mutant(self: Forwarding, now_ms: int, error: Callable[[], ShoalError]) -> None:
        def wrong() -> ShoalError:
            failure = error()
            failure.outcome = "not-applied"
            return failure

        expire(self, now_ms, wrong)

    return mutant


def _unconfirmed(read_index: Callable[..., Awaitable[int]]) -> Callable[..., Awaitable[int]]:
    async def mutant(self: RaftDriver, *, confirmed: bool) -> int:
        return await read_index(self, confirmed=False)

    return mutant


async def _at_once(_self: Sequencer, _index: int, _timeout_ms: int) -> None:
    """Returns without waiting for the index to be applied."""


def _is_missing_in_own_log(self: ClusterMonitor) -> bool:
    own, members = self._driver.own, self._members
    return bool(members.configuration.members) and not members.is_member(own.node_id, own.incarnation)


MUTANTS = (
    "no sync of the journal",
    "the own log decides who may connect",
    "the own log proves a removal",
    "anyone may connect",
)
"""Deliberate bugs (mutants) that the simulation detects within very few random seeds."""
SLOW = ("one is a quorum", "reads do not wait", "late is not applied", "a retired key may connect")
"""Deliberate bugs (mutants) that the simulation needs about a dozen random seeds to detect."""
RARE = ("answered before it is durable", "one cut off leads on and asks nobody")
"""Injected bugs that take many random seeds to detect. After changing the simulation, check that it finds them."""
OF_ROLLBACKS = (
    "terms are counted",
    "no bounds of terms are saved",
    "no bounds come with a copy",
    "no wait after a crash",
)
"""Deliberate bugs (mutants) that only the runs with rollbacks detect."""
OF_LIVENESS = {
    "a leader needs no quorum": "cannot_be_dialled",
    "a stalled member is not reported": "hanging_disk",
    "a leader need not reach everyone": "reaches_one",
    "slow syncs are not measured": "slow_disk",
    "waiting for the databases is not measured": "hanging_databases",
    "a slow leader stays": "slow_links",
}
"""Deliberate bugs (mutants) that show only while a fault lasts, each with that fault."""


@contextmanager
def applied(name: str | None) -> Iterator[None]:
    """Inject the bug called `name` for the duration of the block. None injects no bug."""
    with pytest.MonkeyPatch.context() as patch:
        match name:
            case None:
                pass
            case "no sync of the journal":
                patch.setattr(RecordingFiles, "sync_data", lambda _self, _fd: None)
            case "one is a quorum":
                patch.setattr(replication, "matched_by_quorum", _one_is_a_quorum)
            case "answered before it is durable":
                patch.setattr(RaftDriver, "_carry_out", _sent_before_it_is_durable(RaftDriver._carry_out))
            case "late is not applied":
                patch.setattr(Forwarding, "expire", _late_is_not_applied(Forwarding.expire))
            case "one cut off leads on and asks nobody":
                patch.setattr(replication.Replication, "has_quorum", lambda _self: True)
                patch.setattr(RaftDriver, "read_index", _unconfirmed(RaftDriver.read_index))
            case "reads do not wait":
                patch.setattr(Sequencer, "wait_applied", _at_once)
            case "the own log decides who may connect":  # the rule of release 99698b2
                patch.setattr(Admission, "hear", lambda _self, _seen: None)
            case "the own log proves a removal":
                patch.setattr(ClusterMonitor, "removed", property(_is_missing_in_own_log))
            case "anyone may connect":
                patch.setattr(Admission, "refusal", lambda _self, _seen: None)
            case "a retired key may connect":
                patch.setattr(admission, "is_retired", lambda _configuration, _key_hash: False)
            case "terms are counted":
                patch.setattr(resources, "next_term", lambda term, _random_bytes: term + 1)
            case "no bounds of terms are saved":
                patch.setattr(Forks, "committed", lambda _self: None)
            case "no bounds come with a copy":
                patch.setattr(Forks, "bounds", lambda _self: [])
            case "no wait after a crash":
                patch.setattr(stale_members, "RETURN_S", 0.0)
            case "a leader needs no quorum":
                patch.setattr(replication.Replication, "has_quorum", lambda _self: True)
                patch.setattr(handover.Handover, "successor", lambda _self, _others: None)
            case "a stalled member is not reported":
                patch.setattr(member_progress, "STALLED_MS", 10**9)
            case "a leader need not reach everyone":
                patch.setattr(handover, "_is_fitter", handover._is_quicker)
            case "slow syncs are not measured":
                patch.setattr(ResponseTime, "usual_sync_ms", 0)
            case "waiting for the databases is not measured":
                patch.setattr(Sequencer, "database_wait_ms", 0)
            case "a slow leader stays":
                patch.setattr(handover, "SLOW_MS", 10**9)
            case _:
                raise ValueError(name)
        yield
