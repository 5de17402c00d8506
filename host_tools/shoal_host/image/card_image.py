"""Assembles file systems into the image of a card, and checks such images."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.firmware.blocks import FIRST_BOOT, CardFile, encode_record, read_record
from shoal.firmware.environment import encode_environment
from shoal.firmware.layout import MIB, Layout
from shoal.firmware.release import Extent, ImageManifest, Release
from shoal_host.image.generated import FILLED_PARTITIONS, genimage_config
from shoal_host.image.programs import run
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure


def make_fat(directory: Path, output: Path, time_s: int) -> None:
    """Make a reproducible FAT file system, a little larger than the files in `directory`. Raises Failure.

    The file system is smaller than its partition, so that flashing and updating have less to write.
    """
    paths = sorted(directory.rglob("*"))
    size_mib = max(9, sum(path.stat().st_size + 4096 for path in paths) // MIB + 2)  # FAT16 needs 9 MiB
    output.unlink(missing_ok=True)
    run("mkfs.vfat", "--invariant", "-F", 16, "-s", 4, "-C", output, size_mib * 1024)
    env = {"SOURCE_DATE_EPOCH": str(time_s), "MTOOLS_SKIP_CHECK": "1"}
    for path in paths:  # copy one by one, because mcopy's order within a directory is not reproducible
        name = f"::{path.relative_to(directory)}"
        if path.is_dir():
            run("mmd", "-i", output, name, env=env)
        else:
            run("mcopy", "-i", output, path, name, env=env)


def assemble(
    layout: Layout, release: Release, contents: Mapping[str, Path], output: Path, keyring: str = ""
) -> None:
    """Write a card image from the file systems `bootloader`, `boot-a` and `root-a`. Raises Failure, OSError.

    `keyring` is the RAUC keyring that `root-a` contains, if any. It is recorded in the image's manifest.
    """
    extents = tuple(_extent(layout, name, contents[name]) for name in FILLED_PARTITIONS)
    environment = encode_environment({"BOOT_ORDER": "A"}, layout.blocks["environment"].size)
    blocks = {
        "manifest": encode_record(
            ImageManifest(release, layout.size, extents, keyring), layout.blocks["manifest"]
        ),
        "environment": environment,
        "environment-copy": environment,
        "first-boot": FIRST_BOOT,
    }
    with TemporaryDirectory(dir=output.parent, prefix=".image-") as temporary:
        work = Path(temporary)
        for name, block in layout.blocks.items():
            (work / f"{name}.img").write_bytes(blocks.get(name, b"").ljust(block.size, b"\0"))
        for name in FILLED_PARTITIONS:
            shutil.copyfile(contents[name], work / f"{name}.img")
        (work / "genimage.cfg").write_text(genimage_config(layout))
        (work / "root").mkdir()
        run("genimage", "--inputpath=.", "--outputpath=.", "--rootpath=root", "--tmppath=tmp", cwd=work)
        os.truncate(work / "card.img", layout.size)
        (work / "card.img").replace(output)


def read_manifest(layout: Layout, image: Path) -> ImageManifest:
    """Return the manifest of an image or a card.

    Raises Failure if the image is truncated or is not a shoal image. May also raise OSError.
    """
    card = CardFile(image)
    try:
        manifest = read_record(card, layout.blocks["manifest"], ImageManifest)
    except ValueError as error:
        raise Failure(
            f"the manifest of {image} is damaged ({error}): build or copy it again", DAMAGED
        ) from error
    if manifest is None:
        raise Failure(
            f"{image} is not a shoal image, or only the beginning of one. Unpack it if it is compressed, or make one "
            "with `shoal image build`",
            USAGE,
        )
    if card.size() < manifest.size:
        raise Failure(
            f"{image} is truncated: it has {card.size():,} of {manifest.size:,} bytes. Build or copy it again",
            DAMAGED,
        )
    for extent in manifest.extents:
        partition = layout.partitions.get(extent.partition)
        if partition is None or extent.offset != partition.offset or not 0 < extent.size <= partition.size:
            raise Failure(
                f"{image} has a layout that this release of shoal does not support: build it again", USAGE
            )
    return manifest


def read_extent(image: Path, extent: Extent) -> bytes:
    """Return the contents of a partition. Raises Failure on a checksum mismatch, or OSError."""
    content = CardFile(image).read(extent.offset, extent.size)
    if hashlib.sha256(content).hexdigest() != extent.sha256:
        raise Failure(
            f"the partition {extent.partition} of {image} does not match its checksum: build or copy the image again",
            DAMAGED,
        )
    return content


def sha256_of(path: Path) -> str:
    """Return the SHA-256 of a file, in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _extent(layout: Layout, name: str, content: Path) -> Extent:
    partition = layout.partitions[name]
    size = content.stat().st_size
    if size > partition.size:
        raise Failure(
            f"{name} needs {size / MIB:.0f} MiB, but its partition has {partition.size_mib} MiB: add fewer files"
        )
    return Extent(name, partition.offset, size, sha256_of(content))
