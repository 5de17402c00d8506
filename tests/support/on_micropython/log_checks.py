"""Checks of the device's flash log. They run on CPython and MicroPython, and write to the working directory."""

import os
import struct

from shoal_mp.log import Log


def payload(number, size=8):
    return (b"%d;" % number * size)[:size]


def take(log):
    """Return the log's next batch as [(record number, payload)], and the ack that a node would send for it.

    The ack is (last record number, checksum).
    """
    first, count, crc, data = log.batch()
    found = []
    for seq in range(first, first + count):
        size, crc = struct.unpack_from("<HI", data)
        found.append((seq, bytes(data[6 : 6 + size])))
        data = data[6 + size :]
    assert len(data) == 0
    return found, (first + count - 1, crc)


def drain(log):
    """Take and acknowledge all batches, and return their records."""
    delivered, log_id = [], log.id
    while True:
        found, mark = take(log)
        if not found:
            return delivered
        delivered += found
        log.acknowledge(*mark)
        assert (log.id, log.mark) == (log_id, mark[0])


def snapshot():
    image = {}
    for name in os.listdir("log"):
        with open("log/" + name, "rb") as file:
            image[name] = file.read()
    return image


def restore(image, changes=()):
    for name in os.listdir("log"):
        os.remove("log/" + name)
    for name, data in list(image.items()) + list(changes):
        with open("log/" + name, "wb") as file:
            file.write(data)


def _six_records():
    """Write six records, and return the log's id and files.

    The two segments start at records 1 and 4. Each has a 4-byte header and three 14-byte records.
    """
    log = Log("log", segment_bytes=46)
    log.append([payload(seq) for seq in range(1, 7)])
    log.save()
    return log.id, snapshot()


def _survives(expected):
    """Open the log, append a record, and check that it follows the `expected` records. Returns the log."""
    log = Log("log")
    assert log.append([b"new"]) == 1
    assert drain(log) == [(seq, payload(seq)) for seq in expected] + [(log.last, b"new")], expected
    return log


def truncations():
    _, image = _six_records()
    cases = 0
    for size in range(47):
        for junk in (b"", bytes(20), b"\xff" * 20, b"\x01\x00junk and more"):
            torn = image["4"][:size] + junk
            restore(image, [("4", torn)])
            whole = sum(torn[:end] == image["4"][:end] for end in (18, 32, 46))
            log = _survives(range(1, 4 + whole))
            # After a torn record, the log skips some sequence numbers.
            assert (log.last == 4 + whole) == (size in (18, 32, 46) and not junk)
            cases += 1
    return cases


def bit_flips(step):
    log_id, image = _six_records()
    cases = 0
    for name, original in image.items():
        for bit in range(0, 8 * len(original), step):
            data = bytearray(original)
            data[bit // 8] ^= 1 << bit % 8
            restore(image, [(name, data)])
            if name == "id":
                log = _survives(range(1, 7))
                assert (log.id != log_id, any(log.parent)) == (True, True)
            else:
                damaged = int(name) + max(bit // 8 - 4, 0) // 14
                log = _survives([seq for seq in range(1, 7) if seq != damaged])
                assert (log.id, log.last > 6) == (log_id, True)
            cases += 1
    return cases


def follows_model(directory, full, steps):
    """Run `steps` on a `Log` and on a model made of plain lists, and check that the two agree.

    A step is "take", "ack", "reopen", or a list of the payload sizes to append.
    """
    log = Log(directory, 100, 3, full)
    segments, last, mark, response = [], 0, 0, (0, 0)
    for step in steps:
        if step == "reopen":
            log, mark = Log(directory, 100, 3, full), 0
        elif step == "take":
            found, newest = take(log)
            waiting = [segment for segment in segments if segment[-1][0] > mark] + [[]]
            assert found == [record for record in waiting[0] if record[0] > mark]
            response = newest if found else response
        elif step == "ack":
            log.acknowledge(*response)
            mark = response[0]
            segments = [segment for segment in segments[:-1] if segment[-1][0] > mark] + segments[-1:]
        else:
            payloads, before = [payload(last + index, size) for index, size in enumerate(step)], last
            for data in payloads:
                if not segments or 10 + sum(6 + len(old) for _, old in segments[-1]) + len(data) > 100:
                    if len(segments) == 3 and full == "refuse":
                        break
                    segments = segments[-2:] + [[]]
                last += 1
                segments[-1].append((last, data))
            assert log.append(payloads) == last - before
        assert (log.last, log.mark) == (last, mark)
        reopened = Log(directory)
        stored = [
            (seq, bytes(reopened.buffer[start + 6 : end]))
            for scan in reopened.read(0)
            for seq, _, _, start, end in scan
        ]
        assert stored == [record for segment in segments for record in segment]


def all_follow_model(cases):
    for index, (full, steps) in enumerate(cases):
        follows_model("model%d" % index, full, steps)
    return len(cases)
