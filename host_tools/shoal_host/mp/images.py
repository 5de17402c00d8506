"""Images of a device's littlefs file system."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from shoal_host.mp import uf2
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure

BLOCK_BYTES: Final = 4096
MAX_FLASH_BYTES: Final = 32 << 20
_DISK_VERSION: Final = 0x20000  # littlefs format 2.0, which older MicroPython releases can also mount
_RP2_FLASH_ADDRESS: Final = 0x10000000


class Geometry(NamedTuple):
    """The flash layout of a board with standard firmware. The file system extends from `offset` to the end."""

    flash_bytes: int
    offset: int
    program_bytes: int
    uf2_family: int | None = None


BOARDS: Final = {
    "esp32-4mb": Geometry(4 << 20, 2 << 20, 32),
    "esp32-8mb": Geometry(8 << 20, 2 << 20, 32),
    "esp32-16mb": Geometry(16 << 20, 2 << 20, 32),
    "pico-w": Geometry(2 << 20, 1200 << 10, 256, uf2.RP2040),
    "pico2-w": Geometry(4 << 20, 1536 << 10, 256, uf2.RP2350_ABSOLUTE),
}


def build_image(files: Mapping[str, bytes], geometry: Geometry) -> bytes:
    """Return a littlefs image that contains `files`. Raises Failure if they do not fit."""
    from littlefs import LittleFS, LittleFSError

    size = geometry.flash_bytes - geometry.offset
    try:
        system = LittleFS(
            block_size=BLOCK_BYTES,
            block_count=size // BLOCK_BYTES,
            read_size=32,
            prog_size=geometry.program_bytes,
            # Match MicroPython's value, because littlefs stores files up to this size inline.
            cache_size=4 * geometry.program_bytes,
            disk_version=_DISK_VERSION,
        )
        for path, content in files.items():
            if "/" in path:
                system.makedirs(str(PurePosixPath(path).parent), exist_ok=True)
            with system.open(path, "wb", buffering=0) as file:
                file.write(content)
    except LittleFSError as error:
        raise Failure(
            f"the files do not fit into {size:,} bytes ({error.name}): remove some", USAGE
        ) from error
    return bytes(system.context.buffer)


def as_uf2(image: bytes, geometry: Geometry) -> bytes:
    """Return `image` in the UF2 format for a Pico's USB drive. Raises Failure for other boards."""
    if geometry.uf2_family is None:
        raise Failure("this board takes no UF2 files: use an image name that ends in .bin", USAGE)
    return uf2.encode(image, _RP2_FLASH_ADDRESS + geometry.offset, geometry.uf2_family)


def read_directory(image: Path, directory: str) -> dict[str, bytes]:
    """Map the name of each file in `directory` to its contents. Raises Failure.

    `image` is a dump of either the file system or the whole flash.
    """
    from littlefs import LittleFS, LittleFSError, UserContext

    files = {}
    try:
        context = UserContext(buffer=bytearray(_file_system(image)))
        system = LittleFS(
            context, mount=False, block_size=BLOCK_BYTES, block_count=0, read_size=32, prog_size=32
        )
        system.mount()
        if system.block_count * BLOCK_BYTES > len(context.buffer):
            raise Failure(f"{image} is cut off: read the flash again, all the way to the end", DAMAGED)
        for name in system.listdir(directory) if directory in system.listdir("/") else []:
            with system.open(f"{directory}/{name}", "rb") as file:
                files[name] = file.read()
    except LittleFSError as error:
        raise Failure(
            f"the file system in {image} is damaged ({error.name}): read the flash again", DAMAGED
        ) from error
    return files


def _file_system(image: Path) -> bytes:
    """Return the contents of `image`, starting at the first littlefs superblock."""
    with image.open("rb") as file:
        content = file.read(MAX_FLASH_BYTES)
    for offset in range(0, len(content), BLOCK_BYTES):
        if content.startswith(b"littlefs", offset + 8):
            return content[offset:]
    raise Failure(f"{image} contains no littlefs file system: pass a raw copy of the device's flash", USAGE)
