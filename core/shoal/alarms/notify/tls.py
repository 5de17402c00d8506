"""The TLS context with which notifications verify servers."""

from __future__ import annotations

import ssl
from functools import lru_cache
from pathlib import Path


class _ClosingSocket(ssl.SSLSocket):
    """Closes itself if the handshake fails, because paho leaves it open."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - as in the base class
        try:
            super().do_handshake(block)
        except OSError:
            self.close()
            raise


def verifying_context() -> ssl.SSLContext:
    """A shared context that trusts the system's authorities. It blocks while it loads them, and after they change."""
    paths = ssl.get_default_verify_paths()
    files = [Path(name) for name in (paths.cafile, paths.capath) if name]
    return _load(tuple((file, file.stat().st_mtime_ns) for file in files))


@lru_cache(maxsize=1)
def _load(_version: object) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.sslsocket_class = _ClosingSocket
    return context
