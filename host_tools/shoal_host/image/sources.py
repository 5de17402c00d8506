"""The files in `nerves-like-image/` from which images are built, and the boards that they describe."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from shoal.firmware.layout import Layout, parse_layout

_IN_WHEEL: Final = Path(__file__).with_name("files")
SOURCES: Final = _IN_WHEEL if _IN_WHEEL.is_dir() else Path(__file__).parents[3] / "nerves-like-image"
NATIVE_SOURCES: Final = _IN_WHEEL / "native" if _IN_WHEEL.is_dir() else SOURCES.parent / "core/native"


class BoardModel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A kind of board. `debian.toml` explains the fields."""

    u_boot: str
    disk: str
    kernel_arguments: str
    scratch_address: int
    boot_modules: tuple[str, ...]
    modules: tuple[str, ...]
    files: tuple[str, ...] = ()
    bootloader_files: tuple[str, ...] = ()


class Recipe(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The Debian packages, files and kernel modules that go into an image. `debian.toml` explains the fields."""

    suite: str
    python: str
    packages: tuple[str, ...]
    files: tuple[str, ...]
    leave_out: tuple[str, ...]
    modules: tuple[str, ...]
    usb_modules: tuple[str, ...]
    boards: dict[str, BoardModel]


@cache
def card_layout() -> Layout:
    """Return the partition layout that all SD cards share."""
    return parse_layout((SOURCES / "layout.toml").read_bytes())


@cache
def recipe() -> Recipe:
    """Return the image recipe from `debian.toml`."""
    return msgspec.toml.decode((SOURCES / "debian.toml").read_bytes(), type=Recipe)
