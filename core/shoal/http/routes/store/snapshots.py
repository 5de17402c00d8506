"""HTTP routes for snapshots. A snapshot is a stream's aggregated state, saved by a client."""

# Before it calls a handler with a `ReadQuery`, `shoal.http.service` waits for the consistency that the query asks for.
# The handlers therefore read with `consistency="local"`, which does not wait again.

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, Raw, UnsetType

from shoal.errors import BodyTooLarge, InvalidRequest, NotFound, StreamTombstoned
from shoal.http.formats import responses
from shoal.http.protocol import bodies
from shoal.http.protocol.context import Call
from shoal.http.protocol.negotiation import body_type
from shoal.http.protocol.params import NoQuery, ReadQuery
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model import event_json
from shoal.model.capabilities import KEPT_SNAPSHOTS
from shoal.model.encoding.names import check_writable_stream_id
from shoal.model.encoding.values import encode_metadata, encode_value
from shoal.model.machine.commands import SaveSnapshot
from shoal.types import CBOR, Limits

_MAX_VERSIONS = 1000
_Payloads = tuple[bytes, str | None, bytes | None, str | None]


class SentSnapshot(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An aggregated state to save, and optional metadata about it."""

    data: Annotated[Raw, Meta(description="Any JSON value.")]
    metadata: bodies.SentObject | UnsetType = UNSET


class SentState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The CBOR form of SentSnapshot."""

    data: Any
    metadata: dict[str, Any] | None = None


class SnapshotsDelete(msgspec.Struct, frozen=True):
    """Without `force`, the last snapshot of each kind that covers removed events is kept."""

    force: bool = False


_DELETED: Final = Response("Deleted, except for the versions in the header", headers=(KEPT_SNAPSHOTS,))
_ALL: Final = "/streams/{stream_id}/snapshots"
_ONE: Final = "/streams/{stream_id}/snapshots/{version}"
_SAVED: Final = Response("The snapshot", event_json.SavedSnapshot)

ROUTES: Final = RouteTable()


@ROUTES.add(
    "PUT",
    _ONE,
    "append",
    "Save a snapshot",
    Response("The snapshot is saved"),
    Body(SentSnapshot),
    problems=(BodyTooLarge, StreamTombstoned),
)
async def save(call: Call, query: NoQuery) -> web.StreamResponse:
    """Save the state at a version. Replaces a snapshot of the same version."""
    limits = call.context.limits
    check_writable_stream_id(call.stream_id, limits)
    raw = await call.body()
    content_type = call.request.headers.get("Content-Type")
    payloads = await call.context.bodies.parse(_payloads, raw, content_type, limits)
    # The body may be large, so drop this reference before the wait for the commit.
    del raw
    store = call.store
    await store.snapshots.save_encoded(SaveSnapshot(store.name, call.stream_id, call.version, *payloads))
    return web.Response(status=204)


def _payloads(raw: bytes, content_type: str | None, limits: Limits) -> _Payloads:
    """Return the body in its stored form: (state, state's content type, metadata, metadata's content type)."""
    # The body's own object adds one level of nesting, which must not count against the limit for the payloads.
    deeper = bodies.deeper(limits, 1)
    if body_type(content_type) == CBOR:
        state = bodies.convert(bodies.cbor_events(raw, deeper), SentState)
        return *encode_value(state.data, limits, "/data"), *encode_metadata(state.metadata, limits)
    sent = bodies.decode_events(raw, SentSnapshot, deeper)
    metadata = None if sent.metadata is UNSET else bodies.sent_metadata(sent.metadata)
    return bytes(sent.data), None, metadata, None


@ROUTES.add(
    "GET",
    _ALL,
    "read",
    "List snapshots",
    Response(
        "All snapshots. If they take more than `limits.page_bytes`, a 400 error lists their `versions`",
        responses.SnapshotList,
    ),
)
async def listing(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with all snapshots, sorted by version. Raises InvalidRequest if they exceed the page size."""
    _refuse_more_than_a_page(await call.store.snapshots.sizes(call.stream_id), call.context.limits)
    saved = await call.store.snapshots.list(call.stream_id, consistency="local")
    return call.respond_with_data(
        responses.SnapshotList([event_json.snapshot(each, call.media) for each in saved])
    )


def _refuse_more_than_a_page(sizes: Mapping[int, int], limits: Limits) -> None:
    """Raise InvalidRequest if the snapshots together are too large for one response.

    Sending only some of them is not safe, because the client would assume that the list is complete.
    """
    size = sum(sizes.values())
    if size > limits.page_bytes and len(sizes) > 1:
        raise InvalidRequest(
            f"the snapshots have {size} bytes together, but the limit is {limits.page_bytes}: read them one by one "
            "at /snapshots/{version}, or read /snapshots/latest",
            limit=limits.page_bytes,
            versions=list(sizes)[:_MAX_VERSIONS],
            count=len(sizes),
        )


@ROUTES.add("GET", f"{_ALL}/latest", "read", "Get the latest snapshot", _SAVED, problems=(NotFound,))
async def latest(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the snapshot that has the highest version."""
    saved = await call.store.snapshots.load(call.stream_id, consistency="local")
    return call.respond_with_data(event_json.snapshot(saved, call.media))


@ROUTES.add("GET", _ONE, "read", "Get a snapshot", _SAVED, problems=(NotFound,))
async def load(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the snapshot of exactly this version."""
    saved = await call.store.snapshots.load_at(call.stream_id, call.version, consistency="local")
    return call.respond_with_data(event_json.snapshot(saved, call.media))


@ROUTES.add("DELETE", _ALL, "append", "Delete all snapshots", _DELETED)
async def delete_all(call: Call, query: SnapshotsDelete) -> web.StreamResponse:
    """Delete all snapshots of the stream. Also succeeds if there are none."""
    return await _delete(call, None, query)


@ROUTES.add("DELETE", _ONE, "append", "Delete a snapshot", _DELETED)
async def delete(call: Call, query: SnapshotsDelete) -> web.StreamResponse:
    """Delete one snapshot. Also succeeds if it does not exist."""
    return await _delete(call, call.version, query)


async def _delete(call: Call, version: int | None, query: SnapshotsDelete) -> web.StreamResponse:
    kept = await call.store.snapshots.delete_replaceable(call.stream_id, version, force=query.force)
    return web.Response(status=204, headers={KEPT_SNAPSHOTS: kept} if kept else {})
