"""The one way to abort a connection of asyncio."""

from __future__ import annotations

import asyncio


def abort(transport: asyncio.WriteTransport | None) -> None:
    """Close a connection at once, and discard what it has not sent. It may be closed already."""
    if transport is None:
        return
    try:
        transport.abort()
    except AttributeError:
        # A TLS transport drops its protocol when it is closed again. Python 3.11.2 does not expect that here.
        if not transport.is_closing():
            raise
