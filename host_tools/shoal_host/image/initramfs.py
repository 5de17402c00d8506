"""Builds the initramfs (cpio, format `newc`), which the kernel unpacks before it can read the SD card."""

from __future__ import annotations

import gzip
import stat
from collections.abc import Sequence
from pathlib import Path


def make_initramfs(script: str, busybox: Path, modules: Sequence[Path]) -> bytes:
    """Return the compressed initramfs. Timestamps and owners are zero, so the result is reproducible."""
    files = {"init": script.encode(), "bin/busybox": busybox.read_bytes()}
    files |= {f"modules/{order:02}-{path.name}": path.read_bytes() for order, path in enumerate(modules)}
    entries = [_entry(name, stat.S_IFDIR | 0o755) for name in ("bin", "dev", "modules", "proc", "system")]
    entries += [_entry(name, stat.S_IFREG | 0o755, content) for name, content in files.items()]
    return gzip.compress(b"".join([*entries, _entry("TRAILER!!!", 0)]), compresslevel=6, mtime=0)


def _entry(name: str, mode: int, content: bytes = b"") -> bytes:
    # The fields are inode, mode, uid, gid, link count, mtime, size, four device numbers, name length and checksum.
    fields = (0, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
    header = b"070701" + b"".join(b"%08x" % field for field in fields) + name.encode() + b"\0"
    return header + bytes(-len(header) % 4) + content + bytes(-len(content) % 4)
