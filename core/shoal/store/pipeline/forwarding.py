"""Passes commands from a follower to the leader. The follower answers its callers when it applies the entries itself.

The leader puts each command into an entry together with its origin. The follower that finds its own id there answers
the caller. So no message is needed for the answer, and a client can read its own write where it wrote. No command is
applied twice, for two reasons:

- A leader accepts commands only for its own term, and remembers which of them it has accepted.
- When an entry of a later term is applied, no command from an earlier term can follow. So commands that were passed on
in an earlier term and are not answered were *not* applied, and can be passed on again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from shoal.errors import (
    InternalError,
    InvalidRequest,
    NoLeader,
    NotFound,
    ShoalError,
    ShuttingDown,
    Unavailable,
    rebuild,
)
from shoal.model.machine.commands import Command, Origin
from shoal.store.pipeline.lanes import Pending

RESEND_MS = 500
SLICE_BYTES = 1024 * 1024
"""How much is sent again in one message, because the size of messages is limited."""
WAITING_MAX = 8_192
WAITING_BYTES = 16 * 1024 * 1024
"""The limits for commands that wait for the leader. A single larger command is allowed. Others stay in their lanes."""
LIVES_MAX = 64
TAKEN_MAX = 100_000
"""How many command numbers a leader remembers for one run of a follower. More cannot be waiting at once."""


class ForwardedCommand(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A command with its number, lane, size in bytes and remaining time."""

    number: int
    command: Command
    lane: int
    size: int
    timeout_ms: int


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False, forbid_unknown_fields=True):
    """Commands for the leader of `term`; `items` is msgpack of a list of ForwardedCommand."""

    term: int
    life: int
    """Identifies one run of the follower's process. Its command numbers do not overlap with those of earlier runs."""
    items: bytes


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False, forbid_unknown_fields=True):
    """Says that the leader refused a command, and will not accept it in `term`."""

    term: int
    number: int
    code: str
    detail: str
    facts: dict[str, Any]


_encode = msgspec.msgpack.encode
_items = msgspec.msgpack.Decoder(list[ForwardedCommand])
REFUSALS = (Unavailable, NotFound, InvalidRequest, InternalError)
"""Errors that occur before a command is in an entry. Errors from the decision are found where the entry is applied."""
_RETRIED = (NoLeader, ShuttingDown)
"""Errors that do not depend on the command, so it can be sent to the next leader."""


class _Sent(msgspec.Struct, gc=False, eq=False):
    """A command that was passed on: in which term, and when it was sent last (monotonic time)."""

    pending: Pending
    term: int
    sent_ms: int


class Forwarding:
    """The commands that this node has passed on. Their numbers must not have been used by earlier runs of the node."""

    def __init__(self, node_id: str, first_number: int, send: Callable[[str, Any], bool]) -> None:
        self._node_id = node_id
        self._life = self._next = first_number
        self._send = send
        self._sent: dict[int, _Sent] = {}
        self._bytes = 0
        self._lost = False

    @property
    def waiting(self) -> int:
        """How many commands wait for their answer."""
        return len(self._sent)

    @property
    def full(self) -> bool:
        """Whether the limit of waiting commands is reached."""
        return len(self._sent) >= WAITING_MAX or self._bytes >= WAITING_BYTES

    def may_pass_on(self, term: int) -> bool:
        """Whether new commands can be sent.

        Commands from an earlier term may have to be repeated, and must go first.
        """
        oldest = next(iter(self._sent.values()), None)
        return not self.full and (oldest is None or oldest.term == term)

    def connection_broke(self) -> None:
        """Send everything again before new commands, because it may be lost. This keeps the order of commands."""
        self._lost = True

    def forward(self, batch: Sequence[Pending], leader: str, term: int, now_ms: int) -> bool:
        """Send commands to the leader. Returns false if they could not be sent."""
        if self._lost and not self.resend(leader, term, now_ms):
            return False
        sent = {self._next + n: _Sent(pending, term, now_ms) for n, pending in enumerate(batch)}
        self._next += len(batch)
        if not self._send(leader, self._forward(term, sent, now_ms)):
            return False
        self._sent |= sent
        self._bytes += sum(_size(pending) for pending in batch)
        return True

    def _pop(self, number: int) -> Pending:
        pending = self._sent.pop(number).pending
        self._bytes -= _size(pending)
        return pending

    def resend(self, leader: str, term: int, now_ms: int) -> bool:
        """Repeat commands that may be lost; the leader accepts each only once.

        Returns false if they could not be sent.
        """
        late_ms = now_ms - RESEND_MS
        due = [
            (number, sent)
            for number, sent in self._sent.items()
            if sent.term == term and (self._lost or sent.sent_ms <= late_ms)
        ]
        for part in _sliced(due):
            if not self._send(leader, self._forward(term, part, now_ms)):
                return False
            for sent in part.values():
                sent.sent_ms = now_ms
        self._lost = False
        return True

    def _forward(self, term: int, sent: Mapping[int, _Sent], now_ms: int) -> Forward:
        items = [
            ForwardedCommand(n, p.command, p.lane, _size(p), max(1, p.deadline_ms - now_ms))
            for n, p in ((number, each.pending) for number, each in sent.items())
        ]
        return Forward(term, self._life, _encode(items))

    def answered(self, origins: Sequence[Origin]) -> dict[int, Pending]:
        """The waiting commands that are in an applied entry, by their index in it."""
        found: dict[int, Pending] = {}
        for origin in origins:
            if origin.node_id == self._node_id and origin.number in self._sent:
                found[origin.place] = self._pop(origin.number)
        return found

    def take_unapplied(self, term: int) -> list[Pending]:
        """The commands passed on before `term`. They will never be applied, because an entry of `term` was."""
        numbers = [number for number, sent in self._sent.items() if sent.term < term]
        return [self._pop(number) for number in numbers]

    def refused(self, refusal: Refused) -> Pending | None:
        """Handle the refusal of a command. Returns the command if it should be passed on again."""
        sent = self._sent.get(refusal.number)
        if sent is None or sent.term != refusal.term:
            return None
        pending = self._pop(refusal.number)
        error = rebuild(refusal.code, refusal.detail, refusal.facts)
        if isinstance(error, _RETRIED):
            return pending
        pending.fail(error)
        return None

    def expire(self, now_ms: float, error: Callable[[], ShoalError]) -> None:
        """Answer commands that have waited too long. They may still be applied."""
        for number in [n for n, sent in self._sent.items() if sent.pending.deadline_ms <= now_ms]:
            self._pop(number).fail(error())

    def fail_all(self, error: Callable[[], ShoalError]) -> None:
        """Answer all waiting commands with an error."""
        for sent in self._sent.values():
            sent.pending.fail(error())
        self._sent.clear()
        self._bytes = 0


def _size(pending: Pending) -> int:
    return max(pending.size, 0)  # negative if it was refused before because there was no room


def _sliced(due: Sequence[tuple[int, _Sent]]) -> Iterator[dict[int, _Sent]]:
    part: dict[int, _Sent] = {}
    size = 0
    for number, sent in due:
        if part and size + _size(sent.pending) > SLICE_BYTES:
            yield part
            part, size = {}, 0
        part[number] = sent
        size += _size(sent.pending)
    if part:
        yield part


class _Life:
    """The numbers accepted from one run of a follower. Those up to `forgotten` are not remembered individually."""

    def __init__(self) -> None:
        self.numbers: OrderedDict[int, None] = OrderedDict()
        self.forgotten = -1

    def is_fresh(self, number: int) -> bool:
        return number > self.forgotten and number not in self.numbers

    def note(self, numbers: Iterable[int]) -> None:
        self.numbers.update(dict.fromkeys(numbers))
        while len(self.numbers) > TAKEN_MAX:
            self.forgotten = max(self.forgotten, self.numbers.popitem(last=False)[0])


class Taken:
    """The commands that a leader has accepted from followers in its term, so that it accepts each only once."""

    def __init__(self) -> None:
        self._term = 0
        self._lives: OrderedDict[tuple[str, int], _Life] = OrderedDict()

    def fresh(self, sender: str, forward: Forward) -> list[ForwardedCommand]:
        """The commands that were not accepted before.

        Raises ValueError if the message has no valid list of commands.
        """
        try:
            items = _items.decode(forward.items)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ValueError(f"{sender} passed on what is no command: {error}") from error
        if forward.term != self._term:
            self._term = forward.term
            self._lives.clear()
        life = self._lives.setdefault((sender, forward.life), _Life())
        # So that the least recently used one is forgotten first.
        self._lives.move_to_end((sender, forward.life))
        while len(self._lives) > LIVES_MAX:
            self._lives.popitem(last=False)
        found = [item for item in items if life.is_fresh(item.number)]
        life.note(item.number for item in found)
        return found


def refusal(term: int, number: int, error: ShoalError) -> Refused:
    """The message that tells a follower that its command was refused."""
    return Refused(term, number, error.code, error.detail, error.facts)
