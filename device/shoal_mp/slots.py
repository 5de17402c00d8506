"""Tracks which of the application directories `a` and `b` runs, and the trial of a new version.

The state is one JSON object, which is replaced atomically:

- `slot`, `version`: the confirmed application.
- `trial`: the version on trial in the other slot, or 0.
- `starts`, `failures`: how often the version on trial has started and failed.
- `rejected`: the last version that was refused or failed.
- `report`: the type and data of an event about the last outcome, until that event is in the log.
- `update_first`: true if the next start has to check for an update before it loads the application.
- `sleeps`: true if the confirmed application sleeps between its readings.
"""

import json

from . import files

if False:  # for the type checker
    from typing import Any

    from .device import Device

    State = dict[str, Any]

STATE_FILE = "boot.st"


def decode(text: str | bytes = "") -> "State":
    """Parse the contents of STATE_FILE. Empty text gives the initial state."""
    state = {"slot": "a", "version": 0, "trial": 0, "rejected": 0, "report": None}
    state.update(json.loads(text or "{}"))
    return state


def other(slot: str) -> str:
    """Return the name of the other update slot."""
    return "b" if slot == "a" else "a"


def save(state: "State", **changes: object) -> None:
    """Apply `changes` to the saved update state, first on flash and then in memory. Raises OSError."""
    files.replace(STATE_FILE, json.dumps(dict(state, **changes)).encode())
    state.update(changes)


def start(*, hung: bool) -> "State":
    """Load the state at boot, and count the boot if a version is on trial. `hung` is true after a watchdog reset."""
    state = decode()
    try:
        state = decode(files.retry(files.read, STATE_FILE))
        if hung and state["trial"]:
            fail(state, "watchdog")
        elif hung:
            state.update(
                update_first=True,
                report=["device.crashed", {"version": state["version"], "reason": "watchdog"}],
            )
        elif state.get("update_first"):  # clear the flag on flash, so that only this boot updates first
            save(state.copy(), update_first=False)
        # Reject a version that is still unconfirmed after 30 boots. Brown-outs and deep sleep restart the device
        # without counting as failures, so the trial might otherwise never end.
        version = state["trial"]
        if version and state["starts"] >= 30:
            reject(state, version, "unconfirmed")
        elif version:
            save(state, starts=state["starts"] + 1, report=["device.update_trying", {"version": version}])
    except (OSError, ValueError) as error:  # this boot could not be counted, so do not run the trial version
        state.update(trial=0, report=["device.boot_error", {"reason": repr(error)}])
    return state


def remember_sleep(state: "State") -> None:
    """Save that the application sleeps, which the chip cannot tell after a reset or a change of its battery."""
    if not (state["trial"] or state.get("sleeps")):
        try:
            save(state, sleeps=True)
        except (
            OSError
        ) as error:  # a full flash must not keep the device awake, and the next start tries again
            print("shoal: cannot save", STATE_FILE, repr(error))  # noqa: T201 - for the console


def fail(state: "State", reason: str) -> None:
    """Count a failure of the newly installed application version. At the third failure, reject that version."""
    if state["failures"] >= 2:
        reject(state, state["trial"], reason)
    else:
        save(state, failures=state["failures"] + 1)


def reject(state: "State", version: int, reason: str) -> None:
    """Reject the update `version`: stay on the last confirmed application, and ignore further offers of `version`."""
    outcome = "device.update_failed" if state["trial"] else "device.update_refused"
    save(state, trial=0, rejected=version, report=[outcome, {"version": version, "reason": reason}])


def confirm(state: "State") -> None:
    """Mark the newly installed version as working, which ends its trial and makes its slot the active one."""
    version = state["trial"]
    save(
        state,
        slot=other(state["slot"]),
        version=version,
        trial=0,
        sleeps=False,
        report=["device.updated", {"version": version}],
    )


def report(state: "State", device: "Device") -> None:
    """Emit the event in `state["report"]`, if any. A power cut may duplicate the event, but cannot lose it."""
    outcome = state["report"]
    if outcome:
        state["report"] = None
        if device.emit(outcome[0], outcome[1], urgent=True):
            try:
                save(state)
            except OSError as error:  # the report stays on flash, so it is emitted again at the next boot
                device.log.error = error
