"""Small images and bundles that RAUC accepts, but that cannot boot."""

from __future__ import annotations

from pathlib import Path
from random import Random

from firmware_kit import LAYOUT, RELEASE

from shoal.firmware.release import Release
from shoal_host.image.bundles import make_bundle
from shoal_host.image.card_image import assemble
from shoal_host.image.keys import read_certificates

BOOT, ROOT = Random(1).randbytes(20_000), Random(2).randbytes(600_000)


def small_image(image: Path, keys: Path, release: Release = RELEASE, root: bytes = ROOT) -> Path:
    contents = {name: image.with_suffix(f".{name}") for name in ("bootloader", "boot-a", "root-a")}
    for name, file in contents.items():
        file.write_bytes(root if name == "root-a" else BOOT)
    assemble(LAYOUT, release, contents, image, read_certificates(keys).keyring)
    return image


def small_bundle(bundle: Path, keys: Path, release: Release = RELEASE, root: bytes = ROOT) -> Path:
    make_bundle(small_image(bundle.with_suffix(".img"), keys, release, root), keys, bundle)
    return bundle
