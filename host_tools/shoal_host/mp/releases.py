"""Reads, compiles and signs the files of a microcontroller's application."""

from __future__ import annotations

import hashlib
import json
import subprocess
from base64 import b64encode
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from shoal.system.durable import locked, write_durably
from shoal.system.text_files import read_text
from shoal_host.mp.deep_sleep import deep_sleep_warnings
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure
from shoal_host.terminal.risks import warn_and_ask
from shoal_mp import ota

KEY_FILE: Final = "release.key"
_MAX_FILES_BYTES: Final = 256 * 1024
_ASSEMBLERS: Final = {b"@micropython.asm_xtensa": "xtensawin", b"@micropython.asm_rv32": "rv32imc"}
"""Maps each decorator for inline assembler to the `-march` with which mpy-cross accepts it. The default is ARM."""
_NEEDS_ARCHITECTURE: Final = ("invalid arch", "invalid micropython decorator")
"""The errors with which mpy-cross refuses code that it can compile only for a given processor."""


def release_key(directory: Path) -> Ed25519PrivateKey:
    """Return the key that signs releases, creating it on first use. Raises Failure if the key file is damaged."""
    path = directory / KEY_FILE
    with locked(directory):
        if not path.exists():
            pem = Ed25519PrivateKey.generate().private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
            write_durably(path, pem)
    damaged = Failure(f"{path} is not an unencrypted Ed25519 key: restore it from your backup", DAMAGED)
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise damaged from error
    if not isinstance(key, Ed25519PrivateKey):
        raise damaged
    return key


def application_files(directory: Path, *, compiled: bool) -> dict[str, bytes]:
    """Map the on-device name of each application file to its contents, skipping hidden files.

    Python files are checked for syntax errors even if `compiled` is false. A file that uses MicroPython's native, viper
    or assembler code is never precompiled, because each chip must compile it for its own processor. Raises Failure.
    """
    if not (directory / "app.py").is_file():
        raise Failure(f"{directory} needs a file app.py with `async def main(device)`", USAGE)
    files = {}
    for path in sorted(directory.iterdir()):
        if path.name.startswith(".") or path.name.endswith("~") or path.name == "__pycache__":
            continue
        _require_portable(path)
        if path.suffix != ".py":
            files[path.name] = path.read_bytes()
            continue
        bytecode = _portable_bytecode(path)
        files |= {f"{path.stem}.mpy": bytecode} if compiled and bytecode else {path.name: _source(path)}
    return files


def confirm_application(directory: Path, *, yes: bool) -> list[str]:
    """Ask about an application that may lock its device out of updates. Raises Failure unless the answer is yes.

    With `yes`, return the warnings to print.
    """
    # The pattern matches both .py and .mpy files, but no hidden ones.
    modules = (path for path in sorted(directory.glob("[!.]*py")) if path.is_file())
    warnings = deep_sleep_warnings({path.name: path.read_bytes() for path in modules})
    if yes:
        return warnings
    warn_and_ask(warnings, "Use it anyway?", yes=False)
    return []


def _portable_bytecode(path: Path) -> bytes | None:
    """Compile a Python file to portable bytecode. Returns None if it needs CPU-specific code. Raises Failure."""
    try:
        return compile_module(path)
    except Failure as failure:
        if not str(failure).endswith(_NEEDS_ARCHITECTURE):
            raise
    source = _source(path)
    found = (name for decorator, name in _ASSEMBLERS.items() if decorator in source)
    compile_module(path, f"-march={next(found, 'armv7emsp')}")  # compile only to check the syntax
    return None


def _require_portable(path: Path) -> None:
    if not path.is_file():
        raise Failure(
            f"{path} is not a file, and an application may not have subdirectories: move it away", USAGE
        )
    if not ota.is_file_name(path.name):
        raise Failure(f"rename {path}: a name has at most 64 ASCII letters, digits, '_', '-' and '.'", USAGE)
    if path.name == KEY_FILE:
        raise Failure(
            f"{path} must stay secret: move the application to a directory without this key file", USAGE
        )
    if path.suffix == ".mpy" and path.with_suffix(".py").exists():
        raise Failure(f"{path} and {path.stem}.py are the same module: remove one of them", USAGE)


def _source(path: Path) -> bytes:
    try:
        return read_text(path.read_bytes()).encode()
    except ValueError as error:
        raise Failure(f"{path}: {error}", USAGE) from error


def compile_module(path: Path, *options: str) -> bytes:
    """Compile a Python file to .mpy bytecode. Raises Failure, whose message gives the line of the error."""
    import mpy_cross

    with TemporaryDirectory() as scratch:
        source = Path(scratch, "module.py")
        source.write_bytes(_source(path))
        process = mpy_cross.run("-s", path.name, *options, source, stderr=subprocess.PIPE, errors="replace")
        _, stderr = process.communicate()
        if process.returncode:
            place_and_reason = stderr.rpartition('.py", ')[2].strip().replace("\n", ": ")
            raise Failure(f"MicroPython cannot compile {path}: {place_and_reason}", USAGE)
        return source.with_suffix(".mpy").read_bytes()


def signed_release(
    files: Mapping[str, bytes], target: str, version: int, key: Ed25519PrivateKey
) -> dict[str, Any]:
    """Return the signed request body that publishes a release. Raises Failure if the application is too large."""
    if (size := sum(map(len, files.values()))) > _MAX_FILES_BYTES:
        raise Failure(
            f"the files are too large ({size:,} bytes, limit {_MAX_FILES_BYTES:,}): remove some", USAGE
        )
    fields = {
        "v": version,
        "target": target,
        "mpy": _bytecode_version(files),
        "min_boot": ota.BOOT_VERSION,
        "files": {name: [len(data), hashlib.sha256(data).hexdigest()] for name, data in files.items()},
    }
    manifest = json.dumps(fields, separators=(",", ":")).encode()
    if len(manifest) > ota.MAX_MANIFEST_BYTES:
        raise Failure(
            f"{len(files)} files are too many for one release, which holds about 40: merge some", USAGE
        )
    return {
        "manifest": b64encode(manifest).decode(),
        "signature": b64encode(key.sign(manifest)).decode(),
        "files": {name: b64encode(data).decode() for name, data in files.items()},
    }


def _bytecode_version(files: Mapping[str, bytes]) -> int:
    """Return the bytecode version in the headers of the .mpy files, or 0 if there are no such files."""
    versions = {int.from_bytes(data[1:2]) for name, data in files.items() if name.endswith(".mpy")}
    if len(versions) > 1:
        raise Failure(
            "the .mpy files are for different versions of MicroPython: use their sources instead", USAGE
        )
    return max(versions, default=0)
