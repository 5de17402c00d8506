"""Simulates updates, and power cuts during them, without a network. Runs on CPython and MicroPython."""

import asyncio
import os

from shoal_mp import files, ota, slots

OLD = {"app.py": b"old" * 200}


class FakeDevice:
    """A fake device that downloads its updates from the dictionary `served`, and logs emitted event types to a file.

    The key "" in `served` holds the signed manifest.
    """

    def __init__(self, key, served):
        self.config = {"target": "default", "ota_keys": [key]}
        self.served = served

    async def fetch(self, version, name, offset):
        if name not in self.served:
            raise OSError("no node found")
        return self.served[name][offset : offset + 1024]

    def emit(self, event_type, data, urgent):
        files.write("events", "ab", event_type.encode() + b"\n")
        return True


def content(slot):
    return {name: files.read(slot + "/" + name) for name in os.listdir(slot)}


def _update(device, works):
    """Simulate restarts until the update to version 1 is confirmed or rejected.

    After each restart, check that the application's files are intact.
    """
    new = {name: data for name, data in device.served.items() if name}
    for _ in range(6):
        state = slots.start(hung=False)
        slots.report(state, device)
        assert content(state["slot"]) == (new if state["version"] else OLD)
        if state["trial"]:
            assert content(slots.other(state["slot"])) == new
            if works:
                slots.confirm(state)
            else:
                slots.fail(state, "crashed")
        elif state["version"] or state["rejected"]:
            return state
        else:
            asyncio.run(ota.install(device, state, 1))
    raise AssertionError("the update does not end")


def _deployed(blocks, progsize):
    from faulty_flash import Flash

    with Flash(blocks, progsize) as flash:
        files.replace("a/app.py", OLD["app.py"])
        files.replace("b/app.py", b"older")
        files.replace("b/leftover.py", b"older")
    return flash


def cut_everywhere(key, served, works, progsize, quarters):
    """Repeat an update, cutting the power at a different flash write each time, and check that it still finishes.

    Returns the number of cuts in each stage of the update.
    """
    from faulty_flash import power_cuts

    device = FakeDevice(key, served)
    stages = {"installing": 0, "trying": 0, "decided": 0}
    for flash, _ in power_cuts(_deployed(20, progsize), lambda: _update(device, works), quarters=quarters):
        with flash:
            state = slots.decode(files.retry(files.read, slots.STATE_FILE))
            decided = state["version"] or state["rejected"]
            stages["decided" if decided else "trying" if state["trial"] else "installing"] += 1
            assert _update(device, works)["version"] == works
            outcomes = set(files.read("events").split()) - {b"device.update_trying"}
            assert outcomes == {b"device.updated" if works else b"device.update_failed"}, outcomes
    return stages


def install_on_small_flash(key, served):
    with _deployed(10, 32):
        asyncio.run(ota.install(FakeDevice(key, served), slots.decode(), 1))
        return slots.start(hung=False)["report"], os.listdir("b")
