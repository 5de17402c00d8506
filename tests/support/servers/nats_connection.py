"""Connects to NATS as a node does."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from shoal.config import load
from shoal.jetstream.connection import Connection, connect


@asynccontextmanager
async def connected(
    urls: list[str], *, cluster_id: str | None = None, patience_s: float = 20, **nats: Any
) -> AsyncIterator[Connection]:
    """Connect to NATS, with `nats` as extra settings of the `nats` section. The cluster id is random by default."""
    values = {
        "mode": "jetstream",
        "cluster_id": cluster_id or uuid.uuid4().hex,
        "nats": {"servers": urls, **nats},
    }
    connection = await connect(load(values, {}, None), "test", patience_s)
    try:
        yield connection
    finally:
        await connection.close()


async def edit_stream(connection: Connection, name: str, **changes: Any) -> None:
    """Change settings of a stream, as `nats stream edit` does."""
    settings = (await connection.api(f"STREAM.INFO.{name}"))["config"]
    await connection.api(f"STREAM.UPDATE.{name}", settings | changes)
