"""A log with every kind of command, for compatibility tests.

An earlier release writes the log and records each command's outcome. The current code then replays the log.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import msgspec

from shoal.errors import ShoalError
from shoal.model.machine.commands import Origin, Proposal, StateDigest, decode, encode
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.model.machine.subscriptions import SubscriptionResult
from shoal.raft.entries import encode_configuration
from shoal.raft.log import Configuration, Kind, Member
from shoal.raft.messages import Entry
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.journal import Journal, open_journal
from shoal.storage.journal.segment import Identity
from shoal.store.common.ports import ApplyEntry, Proposed, ReadSet
from shoal.store.pipeline.decider import Decider, committed_entry
from shoal.store.pipeline.state_digest import FORM, digest_of
from shoal.types import AppendedMany
from tests.support.released.commands import entries

OWN = Identity("released", "recorder", b"released".ljust(16))
CLOCK_US = 1_800_000_000_000_000
ENTRY_US = 1_000
DIGEST_EVERY = 5


class _Database:
    """A fake database that stores nothing, so that the state machine keeps its whole state in memory."""

    backlog = 0

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        pass


class Machine:
    """Applies log entries to the state machine, as every node does."""

    def __init__(self) -> None:
        self.decider = Decider(_Database())
        self.outcomes: list[list[Any]] = []
        """The outcome of each command, grouped by entry."""

    def decide(self, kind: Kind, index: int, term: int, payload: bytes) -> None:
        """Applies the next entry. Raises StateDiverged if the state digest in the entry does not match."""
        entry, _ = committed_entry(Entry(index, term, int(kind), payload), lambda _: {})
        responses: list[Future[Any]] = [Future() for _ in entry.futures]
        entry.futures = responses
        needs = self.decider.needs(entry.proposal.commands)
        nothing = {
            need.store: ReadSet(dict.fromkeys(need.heads), revisions=defaultdict(int)) for need in needs
        }
        self.decider.decide(Proposed(index, term), entry, nothing)
        if responses:
            self.outcomes.append([_outcome(response) for response in responses])

    def summary(self) -> dict[str, Any]:
        """Returns the outcome of every applied command, and a digest of the final state."""
        state = {"form": FORM, "digest": f"{digest_of(self.decider.stores):016x}"}
        return {"outcomes": self.outcomes, "state": state}


def _outcome(response: Future[Any]) -> Any:
    """The result that the caller receives, as a JSON value."""
    error = response.exception(timeout=0)
    if isinstance(error, ShoalError):
        return {"refused": error.code, **error.facts}
    match response.result():
        case AppendedMany() as result:
            places = [[each.stream_id, each.first_version, each.version] for each in result.results]
            return {"position": result.position, "duplicate": result.duplicate, "results": places}
        case SubscriptionResult(state=state, created=created):
            fields = ("checkpoint", "settled", "attempts", "advanced_us")
            options = msgspec.structs.asdict(state.options)
            return {"created": created, "options": options, "life": _generation(state)} | {
                name: getattr(state, name) for name in fields
            }
        case result:
            return msgspec.to_builtins(result)


def _generation(state: Any) -> int:
    """Returns a subscription's `generation` field. It is read by index, as its name differs between releases."""
    return msgspec.structs.astuple(state)[1]


def write_log(data_dir: Path) -> dict[str, Any]:
    """Writes a fixed test log into a new data directory. Returns the commands' outcomes and the final state digest.

    The commands are applied at the latest feature level that the running release supports.
    """
    journal, machine = _journal_in(data_dir), Machine()

    def add(kind: Kind, payload: bytes) -> None:
        record = (kind, journal.last_index + 1, 1, payload)
        machine.decide(*record)
        journal.append_records([record])

    members = (Member(OWN.node_id, OWN.incarnation),)
    add(Kind.CONFIGURATION, encode_configuration(Configuration(members, LATEST_LEVEL)))
    for commands in entries(lambda name: _generation(machine.decider.stores["main"].subscriptions[name])):
        index = journal.last_index + 1
        clock_us = CLOCK_US + index * ENTRY_US
        origins = [Origin(place, "n2", index * 100 + place) for place in range(0, len(commands), 2)]
        digest = None
        if index % DIGEST_EVERY == 0:
            digest = StateDigest(index - 1, digest_of(machine.decider.stores), FORM)
        add(Kind.NORMAL, encode(Proposal(clock_us, clock_us - 7, commands, origins, digest)))
    journal.close()
    return machine.summary()


def decide_again(data_dir: Path) -> dict[str, Any]:
    """Replays a log written by an earlier release. Returns the commands' results and the final state digest."""
    journal, machine = _journal_in(data_dir), Machine()
    for record in journal.read(0):
        machine.decide(record.kind, record.index, record.term, record.payload)
    journal.close()
    return machine.summary()


def command_kinds(data_dir: Path) -> set[str]:
    """The names of the commands in a log."""
    journal = _journal_in(data_dir)
    proposals = [decode(record.payload) for record in journal.read(0) if record.kind is Kind.NORMAL]
    kinds = {type(command).__name__ for proposal in proposals for command in proposal.commands}
    journal.close()
    return kinds


def _journal_in(data_dir: Path) -> Journal:
    return open_journal(
        RealFiles(),
        data_dir / "journal",
        lambda: OWN,
        segment_bytes=64 * 1024,
        floor_bytes=0,
        may_create=True,
    )


if __name__ == "__main__":  # Run this script with a released version of shoal to write its test log.
    directory = Path(sys.argv[1])
    directory.mkdir()
    print(json.dumps(write_log(directory)))  # noqa: T201 - the caller reads this output
