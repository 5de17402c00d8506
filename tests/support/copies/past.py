"""A seeded past: accounts that are shortened and deleted in every way, transfers, vouchers and a tool that is lent."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from random import Random

from shoal import ANY_VERSION, Condition, NewEvent, Query, QueryItem, StreamWrite, Sum
from shoal.errors import BeginningRemoved
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.copies.site import Site

FATES = {
    "whole": (),
    "saved": ("save", "cut"),
    "decided": ("decide", "cut"),
    "both": ("save", "decide", "cut"),
    "bare": ("cut",),
    "archived": ("archive", "archive"),
    "reborn": ("delete",),
    "reborn-saved": ("delete", "save", "cut"),
    "deleted": ("delete",),
    "cut-deleted": ("cut", "delete"),
    "erased": ("erase",),
}
"""What happens to the accounts of each kind. All but the deleted and erased ones then get further events."""


@dataclass
class Account:
    cents: int = 0
    snapshot_revision = 1

    def apply(self, event):
        self.cents += event.data["amount"]


def redeemed(voucher: str) -> Query:
    return Query((QueryItem(("redeemed",), (voucher,)),))


class Past:
    """Writes to the original, and to `uncut`, a twin that deletes the same streams but never shortens one.

    A copy may have events that its original has removed since, and the twin knows the right answers then. An event's
    id is its stream, a slash, and a number.
    """

    def __init__(self, site: Site, seed: int) -> None:
        self.site = site
        self.random = Random(seed)
        self.uncut = MemoryStore("uncut", FakeClock())
        self.streams = ["member-0", "member-1", "member-2"]
        self.erased: list[str] = []
        self.vouchers: dict[str, str] = {}
        """The id of the event that has redeemed each voucher."""
        self._open: list[str] = []
        self._numbers = count()
        self._borrower: str | None = None

    async def go_on(self) -> None:
        """Open an account of each kind, and interleave their fates with those of some older accounts."""
        number = next(self._numbers)
        plans = {f"account-{kind}-{number}": [*steps, "rest"] for kind, steps in FATES.items()}
        for stream in self.random.sample(self._open, len(self._open) // 2):
            plans[stream] = [*self.random.choice([*FATES.values()]), "rest"]
        for kind in ("deleted", "cut-deleted"):
            plans[f"account-{kind}-{number}"].pop()
        new = [stream for stream in plans if stream not in self.streams]
        self.streams += new
        self._open += new
        while plans:
            stream = self.random.choice([*plans])
            step = plans[stream].pop(0)
            for _ in range(self.random.randint(1 if step == "rest" else 2, 3)):
                await self._work(stream)
            await self._take(step, stream)
            if not plans[stream] or step == "erase":
                del plans[stream]
                if step in {"delete", "erase"}:
                    self._open.remove(stream)

    def event(self, stream: str, event_type: str, *tags: str) -> NewEvent:
        amount = self.random.randrange(1, 10**6)
        data = {"amount": amount, "cents": Sum(amount)}
        return NewEvent(event_type, data, tags=tags, event_id=f"{stream}/{next(self._numbers)}")

    async def _append(self, events: dict[str, list[NewEvent]], condition: Condition | None = None) -> None:
        writes = [StreamWrite(stream, ANY_VERSION, each) for stream, each in events.items()]
        await self.site.store.streams.append_many(writes, condition)
        await self.uncut.streams.append_many(writes)

    async def _work(self, stream: str) -> None:
        match self.random.choice(("book", "transfer", "redeem", "lend")):
            case "transfer":
                pair = (stream, self.random.choice([each for each in self._open if each != stream]))
                await self._append({each: [self.event(each, "moved")] for each in pair})
            case "redeem":
                voucher = f"voucher:{len(self.vouchers)}"
                event = self.event(stream, "redeemed", voucher)
                self.vouchers[voucher] = event.event_id
                await self._append({stream: [event]}, Condition(redeemed(voucher)))
            case kind:
                await self._append({stream: [self.event(stream, "booked") for _ in range(2)]})
                if kind == "lend":
                    member = self._borrower or self.random.choice(self.streams[:3])
                    event_type = "returned" if self._borrower else "lent"
                    await self._append({member: [self.event(member, event_type, "tool:drill")]})
                    self._borrower = None if self._borrower else member

    async def _take(self, step: str, stream: str) -> None:
        store = self.site.store
        match step:
            case "save":  # This and `decide` are refused if an earlier cut has left them no beginning.
                result = await self.site.shoal("snapshot", "save", stream, "--force", codes=(0, 1))
                assert result.exit_code == 0 or "no usable snapshot covers them" in result.stderr
            case "decide":
                with suppress(BeginningRemoved):
                    await store.decide(stream, Account, lambda _: [])
            case "cut" | "archive":
                versions = [event.version for event in await store.streams.read(stream, count=1000)]
                covered = [each.version + 1 for each in await store.snapshots.list(stream)]
                behind = [each for each in versions[1:] if each <= max(covered, default=-1)]
                await store.streams.scavenge(
                    stream,
                    before_version=self.random.choice(behind[-2:] or versions[1:]),
                    require_snapshot=False,
                    archive="usb" if step == "archive" else None,
                )
            case "delete" | "erase":
                for each in (store, self.uncut):
                    await each.streams.delete(stream, hard=step == "erase")
                if step == "erase":
                    self.erased.append(stream)
