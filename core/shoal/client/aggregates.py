"""Asks a node for an aggregate, and computes it here if the node's release cannot."""

from __future__ import annotations

from functools import partial
from typing import Any

from shoal.base.decimals import exact_value
from shoal.base.tagged import read_tag
from shoal.client import wire
from shoal.client.selections import BOUNDLESS, stream_path, whole
from shoal.client.transport import HttpTransport, Request
from shoal.errors import InvalidRequest
from shoal.model.machine.payload import check_stream_id
from shoal.model.time.timestamps import as_sent, moment
from shoal.store.api import Store
from shoal.store.streams.aggregation import Folder, Folding
from shoal.types import AggregateResult, Consistency, decode_payload


async def aggregate(
    store: Store, transport: HttpTransport, asked: Folding, consistency: Consistency | None
) -> AggregateResult:
    """See shoal.store.api.Store."""
    check_stream_id(asked.stream_id, BOUNDLESS)
    params = {"finalize": "true" if asked.finalize else "false", "fold": asked.fold}
    if asked.at is not None:
        params["at"] = str(whole(asked.at, "at"))
    newer = {"exact": "true" if asked.exact else "false"}
    if asked.until is not None:
        newer["until"] = str(as_sent(moment(asked.until, "until")))
    request = partial(Request, "GET", f"{stream_path(asked.stream_id)}/aggregate", consistency=consistency)
    try:
        reply = await transport.call(request(params=params | newer))
    except InvalidRequest as error:
        if error.facts.get("pointer") != "exact":
            raise
        # Nodes of feature levels 1 and 2 know neither parameter, and always add as floats.
        if asked.exact or asked.until is not None:
            folder = Folder(store.streams, asked, consistency)
            return await folder.result(partial(folder.snapshot_among, store.snapshots))
        reply = await transport.call(request(params=params))
    folded = wire.decode(reply.body, wire.FoldedAnswer)
    state: dict[str, Any] = (exact_value if asked.exact else decode_payload)(bytes(folded.state), None)
    if not asked.finalize:
        state = {key: read_tag(value) for key, value in state.items()}
    return AggregateResult(folded.version, state)
