"""Simulates flash memory in RAM for a real littlefs2 file system, and can cut the power at any write.

It needs a heap of several megabytes.
"""

import os

import vfs

BLOCK_BYTES = 4096
MOUNT_POINT = "/flash"
_ERASED = b"\xff" * BLOCK_BYTES
_EIO = -5


class Flash:
    """A block device, formatted unless `image` is given. `with flash:` mounts it and makes it the working directory."""

    def __init__(self, blocks=32, progsize=32, image=None):
        self.data = bytearray(image or _ERASED * blocks)
        self.progsize = progsize  # 32 on the ESP32, 256 on the RP2
        self.erases = 0
        self.failing = False  # while true, every write is an I/O error
        self.on_write = None
        if image is None:
            vfs.VfsLfs2.mkfs(self, progsize=progsize)

    def __enter__(self):
        self._previous = os.getcwd()
        vfs.mount(vfs.VfsLfs2(self, progsize=self.progsize), MOUNT_POINT)
        os.chdir(MOUNT_POINT)
        return self

    def __exit__(self, *_):
        os.chdir(self._previous)
        vfs.umount(MOUNT_POINT)

    def readblocks(self, block, buffer, offset=0):
        start = block * BLOCK_BYTES + offset
        buffer[:] = memoryview(self.data)[start : start + len(buffer)]

    def writeblocks(self, block, buffer, offset=0):
        return self._write(block * BLOCK_BYTES + offset, bytes(buffer))

    def ioctl(self, operation, block):
        if operation == 6:
            self.erases += 1
            return self._write(block * BLOCK_BYTES, _ERASED)
        return {4: len(self.data) // BLOCK_BYTES, 5: BLOCK_BYTES}.get(operation, 0)

    def _write(self, start, data):
        if self.failing:
            return _EIO
        if self.on_write:
            self.on_write(start, data)
        self.data[start : start + len(data)] = data
        return 0


def power_cuts(flash, workload, observe=lambda: None, quarters=(0, 1, 2, 4)):
    """Run `workload()` once on `flash`, and simulate a power cut during each of its writes and erases.

    Yields pairs of the flash after the cut, and what `observe()` returned at that moment. Each operation is cut once
    for each number in `quarters`, which says how many quarters of the operation reach the flash.
    """
    image = bytearray(flash.data)
    writes = []
    flash.on_write = lambda start, data: writes.append((start, data, observe()))
    with flash:
        workload()
    flash.on_write = None
    for start, data, observed in writes:
        for quarter in quarters:
            cut = Flash(progsize=flash.progsize, image=image)
            size = len(data) * quarter // 4
            cut.data[start : start + size] = data[:size]
            yield cut, observed
        image[start : start + len(data)] = data
