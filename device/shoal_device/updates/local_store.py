"""Asks the store on this board. An ordinary client would go on to other members, and so hide that it is broken."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.client.http_request import HttpExchange, Outgoing, trusting
from shoal.errors import Unreachable

_ANSWER_MS: Final = 15_000
_NO_CHECK_TIME: Final = 0x200000
"""As in shoal.security.identity, which would load `cryptography` into the agent."""


async def ask_local_store(environ: Mapping[str, str], request: Outgoing) -> Any:
    """The decoded answer of the store that the SHOAL_ variables in `environ` name. Raises ShoalError."""
    if "SHOAL_URL" not in environ:
        raise Unreachable("this board runs no store")
    ca_file = environ.get("SHOAL_CA_FILE")
    tls = await asyncio.to_thread(trusting, Path(ca_file)) if ca_file else None
    if tls is not None:  # a wrong clock must not make a good version fall back
        tls.verify_flags |= ssl.VerifyFlags(_NO_CHECK_TIME)
    exchange = HttpExchange(environ.get("SHOAL_TOKEN"), tls)
    try:
        return msgspec.json.decode(
            (await exchange.send(environ["SHOAL_URL"], request, _ANSWER_MS, _ANSWER_MS)).body
        )
    finally:
        await exchange.close()
