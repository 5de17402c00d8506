"""The saved state of an output, and what a change of the output's definition does to it.

An output sends its events again if `start` changes to "beginning", or if it gets another destination while `start` is
"beginning". If it gets further streams, it goes back for their events. Otherwise it continues where it was. If the new
destination is a shoal store with a *receipt*, its record of how far this output has come, the output can continue from
there. The `ledger` lists the receipts to ask for.
"""

# Suppose that an output began at position 0 and has reached 500, and its `start` is then changed to "now". It keeps its
# subscription, so `after` stays 0, and `since` becomes 500. If it gets further streams later, it is *rewound*:
# `after` becomes 500, and it sends the matching events after that position, instead of all since the beginning.

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.definitions import OutputDefinition, destination
from shoal.features.connectors.outputs.ledger import Ledger
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.model.machine.subscriptions import OUTPUT_PREFIX
from shoal.store.local import LocalStore

KEPT_CHOICES: Final = 8
_BY_RECEIPT: Final = "If that store has had events from this output, it continues after the last one there."


class Offered(msgspec.Struct, frozen=True, array_like=True):
    """Under a former definition, the target has got the events of these streams in this range of positions."""

    choice: StreamChoice
    after: int
    through: int


class Saved(msgspec.Struct, frozen=True, omit_defaults=True):
    """The replicated state of an output, which sends events to an external system.

    `after` is the position at which the output's subscription began. `created` is the store's head position when the
    output was created. `target_id` identifies the external system that received the events. `since` is the position
    that the output had reached when it was last told to start "now". It is kept apart from `after`, because changing
    that replaces the subscription, and with it the list of parked events. `restart` asks for a new subscription
    even if `after` is unchanged. `warnings` is `TargetWarnings.days`.

    After a change of address, `target_id` is "" if a target without a receipt is to get all events again.
    `is_refill` says that the `restart` is for a target that has lost its events.
    """

    after: int
    created: int
    target_id: str | None = None
    since: int = 0
    restart: bool = False
    warnings: dict[str, int] = {}
    ledger: Ledger = Ledger()
    is_refill: bool = False
    offered: tuple[Offered, ...] = ()

    def rewound(self) -> Saved:
        """Return the state of an output that sends its events again."""
        return replace(self, after=max(self.after, self.since), since=0)


async def carry_over(
    store: LocalStore, name: str, state: bytes, former: OutputDefinition, new: OutputDefinition
) -> tuple[bytes, str]:
    """Return the state with which a stopped output continues under a `new` definition, and a sentence that says how.

    No waiting event is ever skipped. Raises Unavailable.
    """
    saved = msgspec.json.decode(state, type=Saved | None)
    has_moved = destination(former, "output") != destination(new, "output")
    if saved is None:
        return state, f"It had not started yet, and starts from {new.start}."
    is_widened = not former.choice.includes(new.choice)
    # A receipt says that the target has all chosen events through a position, which stays true for fewer streams.
    if is_widened or (former.prefix, former.start) != (new.prefix, new.start) or not new.is_to_shoal:
        saved = replace(saved, ledger=Ledger())
    elif former.url != new.url:
        # `runs` has the fencing tokens by which the output notices a copy of this store's disk that writes under its
        # name. They hold only for one target and one access token, and a new URL may change either.
        saved = replace(saved, ledger=replace(saved.ledger, runs={}))
    if has_moved:
        saved = replace(saved, offered=())
    if has_moved and new.start == "beginning":
        # The entries are the receipts that targets have saved. The new address may lead to one of those stores.
        if saved.ledger.entries:
            message = f"Its destination changed. {_BY_RECEIPT} Otherwise it sends all events again, from the beginning."
            return msgspec.json.encode(replace(saved, target_id="")), message
        # Without a saved state, the output starts like a new one.
        return b"null", "Its destination changed, so it sends all events again, from the beginning."
    # The output's progress is that of its subscription, unless it has none yet or is about to get a new one.
    reached = saved.after
    first_parked = None
    if not saved.restart and await store.subscriptions.exists(OUTPUT_PREFIX + name):
        reached = store.output_progress.reached(name)
        first_parked = await store.output_progress.first_parked(name)
    # This stays before the parked events, so that a later rewind does not skip them.
    delivered = reached if first_parked is None else min(reached, first_parked - 1)
    if former.choice != new.choice and not has_moved:
        saved = replace(
            saved, offered=(*saved.offered, Offered(former.choice, saved.after, delivered))[-KEPT_CHOICES:]
        )
    changed = saved
    if new.start == "now" and (has_moved or former.start != "now"):
        changed = replace(saved, since=delivered, target_id=None if has_moved else saved.target_id)
    elif new.start != former.start:
        # `start` has changed from "now" to "beginning".
        changed = replace(saved, after=0, since=0, restart=True, offered=())
    if new.start == "beginning" != former.start:
        message = "It now starts from the beginning, so it sends all events again."
    elif is_widened:
        changed = replace(changed.rewound(), restart=True)
        origin = f"after position {changed.after}" if changed.after else "from the beginning"
        message = f"It has further streams, and sends their events {origin}."
    else:
        message = f"It continues after position {reached}, and skips no waiting event."
        if has_moved and reached:
            message += (
                " The new destination gets no earlier events, unless it starts from the beginning "
                "(--from beginning)."
            )
        if has_moved and saved.ledger.entries:
            message += f" {_BY_RECEIPT}"
        if first_parked is not None:
            message += f" Its parked events stay parked: send them again (`shoal output replay {name}`)."
    return msgspec.json.encode(changed), message
