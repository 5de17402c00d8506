"""Sends the batches of an import to a node."""

from __future__ import annotations

import msgspec

from shoal.client.calls import Request
from shoal.client.retry import Effect
from shoal.client.support import lacks_route
from shoal.client.transport import HttpTransport
from shoal.errors import InvalidRequest, NotFound
from shoal.model.event_copies import copy_of
from shoal.store.common.imports import Batch, Placed


async def send_batch(transport: HttpTransport, batch: Batch) -> Placed:
    """Store the batch. A node of an older release causes the same InvalidRequest as one below feature level 9."""
    fields = batch._asdict() | {"events": [*map(copy_of, batch.events)]}
    body = msgspec.json.encode({name: value for name, value in fields.items() if value is not None})
    path = "/import" if batch.removals is None else "/import/with-removals"
    try:
        placed = await transport.fetch(Request("POST", path, Effect.KEYED, body=body), Placed)
    except NotFound as error:
        if lacks_route(error):
            raise InvalidRequest(
                "the node runs an older release: update it", pointer="feature_level"
            ) from error
        raise
    transport.record_position(placed.position)
    return placed
