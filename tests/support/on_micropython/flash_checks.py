"""Checks the device code and its event log on a real littlefs2 that loses power, fills up or fails."""

import json
import os

from faulty_flash import Flash, power_cuts
from log_checks import drain, payload, take

from shoal_mp import files
from shoal_mp.device import Device
from shoal_mp.log import Log


def _device(**log):
    files.replace("dev.json", json.dumps({"name": "probe", "key": "aa" * 32, "log": log}).encode())
    return Device()


def _data(delivered, event_type):
    return [json.loads(data[16 + data[14] :]) for _, data in delivered if data[16:].startswith(event_type)]


def cut_log(progsize, segment_bytes, per_sync, syncs):
    """Check that a device's event log survives a power cut at each flash write. Returns the number of cuts.

    The workload appends records, removes segments and changes the log's id.
    """
    # `required` says what must survive a power cut. Items 0 and 1 are the first and last record that the log must keep.
    # Item 2 is the index in `ids` of the oldest id that the log may have.
    required = [1, 0, 0]
    ids = []
    per_segment = (segment_bytes - 4) // 46
    payloads = [payload(seq, 40) for seq in range(per_sync * syncs + 1)]

    def workload():
        log = Log("log", segment_bytes, 3)
        log.save()
        ids.append(log.id)
        for turn in range(syncs):
            newest_segment = (log.last + per_sync - 1) // per_segment
            required[0] = max(required[0], (newest_segment - 2) * per_segment + 1)
            assert log.append(payloads[log.last + 1 : log.last + 1 + per_sync]) == per_sync
            required[1] = log.last
            if turn % 7 == 6:
                mark = take(log)[1]
                required[0] = max(required[0], mark[0] + 1)
                log.acknowledge(*mark)
            if turn % 11 == 10:
                log.acknowledge(log.last + 1, 0)
                ids.append(log.id)
                required[2] += 1

    cuts = 0
    for flash, (first, last, index) in power_cuts(Flash(12, progsize), workload, required.copy):
        with flash:
            log = Log("log", segment_bytes)
            assert last <= log.last <= last + per_sync
            assert not last or log.id in ids[index : index + 2]
            assert log.append([b"new"]) == 1
            found = drain(log)
            assert found[0][0] <= first
            assert found == [(seq, payloads[seq]) for seq in range(found[0][0], log.last)] + [
                (log.last, b"new")
            ]
        cuts += 1
    return cuts


def cut_rotation():
    """Save a new device key, simulating a power cut at each write in turn.

    Returns the distinct pairs of (key in use at the cut, key after the restart).
    """
    with Flash() as flash:
        device = _device()
    pairs = set()
    for cut, used in power_cuts(flash, lambda: device.save("key", "bb" * 32), lambda: device.config["key"]):
        with cut:
            pairs.add((used[:2], Device().config["key"][:2]))
    return sorted(pairs)


def erases_per_event(progsize, urgent):
    with Flash(64, progsize) as flash:
        device = _device()
        before = flash.erases
        for n in range(1, 481):
            device.emit("reading", "x" * 57, urgent=urgent)  # 59 bytes of JSON
            if n % 16 == 0:
                drain(device.log)
        return (flash.erases - before) / 480


def emit_beside_full_flash(progsize):
    """Emit 60 events while other files fill the flash, and return the events that were delivered."""

    def fill(prefix):
        for index in range(os.statvfs(".")[3]):
            try:
                files.write("%s-%d" % (prefix, index), "wb", bytes(3000))
            except OSError:  # the flash is full: the directory itself used the last free block
                return

    with Flash(12, progsize):
        device = _device()
        delivered = []
        for n in range(60):
            if n >= 10:
                fill("other%d" % n)
            device.emit("reading", n, urgent=True)
            delivered += drain(device.log)
    return _data(delivered, b"reading")


def emit_through(trouble, full):
    """Emit 1,100 events, with the flash fault `trouble` active for the middle 1,000.

    Returns the delivered events, and the number of events that were reported as lost.
    """
    with Flash(10) as flash:
        device = _device(full=full)
        delivered = []
        for n in range(1100):
            flash.failing = trouble == "errors" and 50 <= n < 1050
            if trouble == "other file" and n == 50:
                files.write("other", "wb", bytes(os.statvfs(".")[3] * 4096 - 100))
            if trouble == "other file" and n == 1050:
                os.remove("other")
            if n == 1050:
                delivered = drain(device.log)
            if n == 500 and not flash.failing:
                device.close()
                device = Device()
            device.emit("reading", n)
        device.sync()
        delivered += drain(device.log)
    boots = 1 if trouble == "errors" else 2
    lost = sum(report["count"] for report in _data(delivered, b"device.dropped"))
    lost += delivered[-1][0] - len(delivered)  # missing record numbers, which a node reports as gaps
    return _data(delivered, b"reading"), lost - (boots - len(_data(delivered, b"device.booted")))
