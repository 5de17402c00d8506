"""Words why events stay although they are beyond a policy's limits, and how the owner can release them."""

from __future__ import annotations

from typing import Final

from shoal.base.findings import Finding, command
from shoal.model.machine.subscriptions import PROJECTION_PREFIX, Owner, cause_of_delay, output_name
from shoal.model.reads.snapshot_kinds import AGGREGATE
from shoal.store.reads.retention_holds import Backlog

HELD: Final = "retention-held"


def held(stream_id: str, subject: str, why: str, remedy: str, release: str | None = None) -> Finding:
    """Report one reason. `subject` names no stream. `release` is the last sentence of the remedy, if there is one."""
    what = f"old events of {stream_id!r} stay because {why}"
    if release is None:
        return Finding(HELD, "warning", what, remedy, subject)
    return Finding(HELD, "warning", what, f"{remedy}. {release}", subject, {"release": release})


def held_by_subscription(store: str, stream_id: str, backlog: Backlog) -> Finding:
    """Report a subscription, an output or a followed projection that holds events."""
    state = backlog.state
    is_output = state.owner is Owner.OUTPUT
    group = "output" if is_output else "subscription"
    name = output_name(state) if is_output else state.name
    holder = (
        f"projection {name.removeprefix(PROJECTION_PREFIX)!r}" if state.is_projection else f"{group} {name!r}"
    )
    subject = f"subscription/{state.name}"
    if backlog.is_parked:
        remedy = f"Correct the cause, and run {command(store, group, 'replay', name)}"
        release = f"To give up the parked events, run {command(store, group, 'skip', name)}"
        return held(stream_id, f"{subject}/parked", f"{holder} has parked them", remedy, release)
    remove = command(store, group, "remove" if is_output else "delete", name)
    release = f"If nothing needs {holder} any more, release its events with {remove}"
    why = f"{holder} has not {'sent' if is_output else 'processed'} them"
    return held(stream_id, subject, why, "Let it catch up", release).due_to(cause_of_delay(store, state))


def held_by_class(store: str, stream_id: str, name: str, pattern: str) -> Finding:
    """Report a class whose latest snapshot holds events of a stream that matches a policy's `pattern`."""
    delete = command(store, "snapshot", "delete", f"--class={name}", f"--pattern={pattern}", "--force")
    if name == AGGREGATE:
        why = "its latest snapshot does not cover them"
        save = command(store, "snapshot", "save", stream_id)
        remedy = f"Save a newer snapshot with {save}, unless a program saves its own"
        release = f"If nothing loads these snapshots any more, release the events with {delete}"
    else:
        why = f"the latest snapshot of the class {name!r} does not cover them"
        remedy = "They go when that class saves its next snapshot"
        release = f"If no program uses the class any more, release the events with {delete}"
    return held(stream_id, f"snapshot/{name}", why, remedy, release)
