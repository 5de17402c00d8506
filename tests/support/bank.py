"""A bank that is written with `store.decide`."""

from dataclasses import dataclass, make_dataclass

from shoal import ANY_VERSION, NewEvent


class OverdrawnError(Exception):
    pass


@dataclass
class Booked:
    cents: int


@dataclass
class Account:
    cents: int = 0
    snapshot_revision = 1

    def apply(self, event):
        self.cents += event.data_as(Booked).cents


ONE = NewEvent("Booked", Booked(1), tags=["bank"])


def counting_account(*, upgrades=False):
    """Return the account of a later release, whose author added a field and forgot to raise the revision."""

    def apply(self, event):
        Account.apply(self, event)
        self.count += 1

    members = {"apply": apply}
    if upgrades:
        members["upgrade"] = classmethod(lambda cls, old: cls(old.data["cents"], old.version + 1))
    return make_dataclass("Account", [("count", int, 0)], bases=(Account,), namespace=members)


def book(store, cents, command_id=None, state=Account, stream_id="a", **options):
    def decision(account):
        if account.cents + cents < 0:
            raise OverdrawnError
        return [NewEvent("Booked", Booked(cents), tags=["bank"])]

    return store.decide(stream_id, state, decision, command_id=command_id, **options)


async def fill(store, count):
    await store.streams.append("a", ANY_VERSION, [NewEvent("Booked", {"cents": 1}, tags=["bank"])] * count)


async def saved_versions(store):
    return [each.version for each in await store.snapshots.list("a")]
