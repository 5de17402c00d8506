"""Caches the firmware versions most recently built or bundled on this computer, and makes deltas from them.

A *delta* lets a board rebuild a bundle from the firmware that it runs, so that only the differences are sent. The
*base* is that firmware: its boot file system followed by its root file system.

A bundle consists of a *payload* with the new file systems, a hash tree over that, and a signature. The payload is cut
into *segments*. Each is compressed against one *window* of the base, which is twice as large, so a board never needs
the whole base in memory. `shoal.firmware.delta` defines the format, and applies it.
"""

from __future__ import annotations

from pathlib import Path
from statistics import median_low
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import quote

import msgspec

from shoal.firmware.bundle import SLOT_CLASSES, Bundle
from shoal.firmware.delta import HEADER, MAGIC, PATCH, SEGMENT_BYTES, WINDOW_BYTES, Header
from shoal.system.durable import locked
from shoal.system.scratch import scratch_directory
from shoal_host.image.bundles import checked_bundle, slot_extents
from shoal_host.image.cache import cached, default_cache, entries
from shoal_host.image.card_image import read_extent, read_manifest, sha256_of
from shoal_host.image.programs import run
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import Failure

KEPT_VERSIONS: Final = 8
_SAMPLE_BYTES: Final = 64


def cache_delta_base(image: Path) -> None:
    """Cache an image's boot and root file systems as a base for future deltas. Raises Failure, OSError."""
    manifest = read_manifest(card_layout(), image)
    extents = slot_extents(manifest)
    identity = (manifest.release.version, [extent.sha256 for extent in extents.values()])

    def fill(directory: Path) -> None:
        (directory / "identity.json").write_bytes(msgspec.json.encode(identity))
        for name, extent in extents.items():
            (directory / name).write_bytes(read_extent(image, extent))

    with locked(_versions()):
        # `compatible` names the kind of board, so each kind keeps its own latest versions.
        cached(_versions(), quote(manifest.release.compatible, safe=""), identity, fill, keep=KEPT_VERSIONS)


def make_delta(bundle: Path, running_version: str, output: Path) -> bool:
    """Write a delta that updates a board from `running_version` to `bundle`, and return True.

    Return False if this computer's firmware cache lacks `running_version` for that kind of board. Raises Failure.
    """
    try:
        described = checked_bundle(bundle)
        with locked(_versions()):
            known = _find_base(described, running_version)
            if known is None:
                return False
            boot, root = ((known / name).read_bytes() for name in SLOT_CLASSES)
        output.write_bytes(_encode(bundle, described, boot, root))
    except (OSError, msgspec.DecodeError) as error:
        raise Failure(
            f"cannot build a delta update ({error}): check the space in {scratch_directory()}, or remove the "
            f"firmware cache {_versions()}"
        ) from error
    return True


def _versions() -> Path:
    return default_cache() / "versions"


def _find_base(bundle: Bundle, version: str) -> Path | None:
    """Return the cached build of `version` that the board most likely runs, or None if there is none.

    The newest build is preferred. A build that is identical to `bundle` is the last choice, because a board that needs
    the update is unlikely to run that build.
    """
    itself = None
    for entry in entries(_versions(), quote(bundle.compatible, safe="")):
        found, digests = msgspec.json.decode(
            (entry / "identity.json").read_bytes(), type=tuple[str, list[str]]
        )
        if found == version:
            if digests != [image.sha256 for image in bundle.images]:
                return entry
            itself = entry
    return itself


def _encode(path: Path, bundle: Bundle, boot: bytes, root: bytes) -> bytes:
    base = boot + root
    patches = []
    with path.open("rb") as file:
        for done in range(0, bundle.payload_bytes, SEGMENT_BYTES):
            segment = file.read(min(SEGMENT_BYTES, bundle.payload_bytes - done))
            offset = _window_offset(base, segment, done)
            patch = _make_patch(base[offset : offset + WINDOW_BYTES], segment)
            patches += [PATCH.pack(offset, len(patch)), patch]
        file.seek(bundle.payload_bytes + bundle.tree_bytes)
        # The bundle ends with its signature, which is sent as it is. The hash tree before it is rebuilt by the board.
        end = file.read()
    sizes = (bundle.payload_bytes, bundle.tree_bytes, len(end), len(boot), len(root))
    header = Header(bytes.fromhex(sha256_of(path)), bundle.salt, *sizes)
    return b"".join([MAGIC, HEADER.pack(*header), end, *patches])


def _window_offset(base: bytes, segment: bytes, position: int) -> int:
    """Return the offset of the part of `base` (the old version) that `segment` is compared with.

    Data may have moved between the versions. This function therefore looks for samples of `segment` in `base`, and
    centres the compared part on the matches.
    """
    # Each match gives one estimate of where the segment begins in `base`. Without any, assume that nothing has moved,
    # and take `position`, the segment's offset in the payload.
    starts = []
    for at in range(0, len(segment), SEGMENT_BYTES // 8):
        sample = segment[at : at + _SAMPLE_BYTES]
        # A sample of only zeros could match any padding, so it is skipped.
        if any(sample) and (found := base.find(sample)) >= 0:
            starts.append(found - at)
    offset = median_low(starts or [position]) - (WINDOW_BYTES - SEGMENT_BYTES) // 2
    return max(0, min(offset, len(base) - WINDOW_BYTES))


def _make_patch(window: bytes, segment: bytes) -> bytes:
    with TemporaryDirectory(dir=scratch_directory()) as temporary:
        work = Path(temporary)
        (work / "window").write_bytes(window)
        (work / "segment").write_bytes(segment)
        options = "-q -3 --single-thread --long=25 --patch-from=window"
        run("zstd", *options.split(), "segment", "-o", "patch", cwd=work)
        return (work / "patch").read_bytes()
