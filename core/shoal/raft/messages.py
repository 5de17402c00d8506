"""The messages between members, and the core's output for its driver. Each message carries its sender's term.

All messages are encoded as arrays. Add new fields at the end, with a default, and give a new message a new tag.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from shoal.raft.log import HardState, Kind

Role = Literal["follower", "pre-candidate", "candidate", "leader"]


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the log; `kind` is a `Kind`."""

    index: int
    term: int
    kind: int
    data: bytes = b""


class AskVote(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """RequestVote: a candidate asks for a vote in `term`, or for a pre-vote if `pre` is set (thesis 9.6).

    `incarnation` is the id that the candidate expects the recipient's data directory to have. If the id differs, the
    recipient was erased and must not vote. `transfer` means that the leader requested this election (thesis 3.10).
    """

    term: int
    last_index: int
    last_term: int
    incarnation: bytes
    pre: bool = False
    transfer: bool = False


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The response to `AskVote`. `term` is the voter's term or, in a granted pre-vote, the term of the request."""

    term: int
    granted: bool
    pre: bool = False


class Append(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """AppendEntries: the entries after (`prev_index`, `prev_term`), or none for a heartbeat (paper, figure 2).

    - `read_round` is the number of the leader's latest ReadIndex heartbeat round.
    - `timeout_ms` is the election timeout to use.
    - `replicated` is the highest index that all members with a state machine have stored.
    """

    term: int
    prev_index: int
    prev_term: int
    entries: list[Entry]
    commit: int
    read_round: int
    timeout_ms: int
    replicated: int = 0


class AskArrived(Append, frozen=True, tag=3, gc=False):
    """An empty `Append` that asks whether the entries up to `prev_index` have arrived. It must not overtake them.

    It is encoded as an ordinary `Append`, which the member rejects if the entries were lost.
    """


class Appended(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The response to `Append`: the sender's log matches the leader's *and is durable* up to `matched`.

    - `rejected` is the `prev_index` that did not match, or 0.
    - After a rejection, (`hint_index`, `hint_term`) is the last entry at which the logs may agree.
    - `preferred_timeout_ms` is the election timeout that the sender needs, given its disk and network latency.
    - `incarnation` identifies the sender's data directory. It lets the leader ignore a node whose data was erased, and
      which has therefore forgotten its term.
    """

    term: int
    matched: int
    read_round: int
    preferred_timeout_ms: int
    rejected: int = 0
    hint_index: int = 0
    hint_term: int = 0
    incarnation: bytes = b""


class Behind(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A heartbeat that tells a member to fetch a Raft snapshot, because it needs entries that the leader dropped.

    The leader's log begins at `first_index`. `previous_term` is the term of the entry before that index.
    """

    term: int
    first_index: int
    read_round: int
    timeout_ms: int
    previous_term: int = 0


class AskRead(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """A follower's request for the read index (thesis 6.4). `incarnation` identifies the sender's data directory.

    If `confirmed` is set, a quorum must first confirm that the recipient is still the leader.
    """

    term: int
    read_id: int
    confirmed: bool
    incarnation: bytes = b""


class ReadAt(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The response to `AskRead`: the read index, or -1 if the sender cannot provide one."""

    term: int
    read_id: int
    index: int


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Tells the receiver to campaign at once, because the leader is transferring leadership (thesis 3.10)."""

    term: int


Message = AskVote | Vote | Append | Appended | Behind | AskRead | ReadAt | TimeoutNow


class ReadState(msgspec.Struct, frozen=True, gc=False):
    """The result of a read request: serve the read once `index` is applied. An `index` of -1 means failure."""

    read_id: int
    index: int


class Ready(msgspec.Struct):
    """Work for the driver, which must be done in this order.

    1. Send `messages` at once, apply `committed`, complete `reads`, and serve `fetch` and `behind`.
    2. Persist `hard_state` and `entries` together. An entry replaces the log from its index on.
    3. Only then send `after`, and call `RaftNode.advance` with this same object.

    A `Ready` with nothing to persist needs no `advance`. Until `advance` is called, later `Ready`
    objects contain nothing to persist.
    """

    hard_state: HardState | None
    entries: list[Entry]
    messages: list[tuple[str, Message]]
    after: list[tuple[str, Message]]
    committed: list[Entry]
    reads: list[ReadState]
    fetch: list[tuple[str, int]]
    """(member, index) pairs. For each, the driver reads the journal from `index` on and calls `RaftNode.fetched`."""
    behind: str | None
    """If this node needs a Raft snapshot to catch up, the id of the leader to fetch it from."""

    @property
    def must_persist(self) -> bool:
        """Whether there is a hard state or an entry to persist."""
        return self.hard_state is not None or bool(self.entries)


CONFIGURATION = int(Kind.CONFIGURATION)
NO_OP = int(Kind.NO_OP)
NORMAL = int(Kind.NORMAL)
