"""Creates TLS client contexts that accept the same certificates on every version of Python."""

from __future__ import annotations

import ssl
from pathlib import Path


def client_context(*, cafile: Path | str | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers with the given CAs, or else with the system's. Blocks. Raises OSError."""
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    # Clear this flag, which Python 3.13 sets by default. It rejects many private CAs, such as those from a plain
    # `openssl req -x509`, so updating Python would break connections that used to work.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
