"""Removes the oldest events of streams in a remote store."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from shoal.client import wire
from shoal.client.retry import Effect
from shoal.client.selections import BOUNDLESS, stream_path
from shoal.client.transport import HttpTransport, Request
from shoal.model.encoding.names import check_stream_id
from shoal.model.time.timestamps import as_sent, moment
from shoal.types import Moment, Scavenged, ScavengedStreams

_SCAVENGED: Final = 100_000
"""The most events that one request removes, so that it is answered in time."""


class RemoteScavenging:
    """`shoal.store.retention_api.Scavenging` over HTTP. Large removals take several requests."""

    _transport: HttpTransport

    async def scavenge(
        self,
        stream_id: str,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> Scavenged:
        check_stream_id(stream_id, BOUNDLESS)
        asked = _asked(
            before_version,
            before,
            keep_versions,
            require_snapshot=require_snapshot,
            force=force,
            dry_run=dry_run,
        )
        events = size = 0
        while True:
            most = _SCAVENGED if limit is None else limit - events
            asked["limit"] = limit if dry_run else most
            done = await self._remove(f"{stream_path(stream_id)}/scavenge", {}, asked, Scavenged)
            events, size = events + done.events, size + done.bytes
            if not done.left or not done.events or events == limit or dry_run:
                return msgspec.structs.replace(done, events=events, bytes=size)

    async def scavenge_matching(
        self,
        pattern: str,
        start: str | None = None,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> ScavengedStreams:
        check_stream_id(pattern, BOUNDLESS, "pattern")
        asked = _asked(
            before_version,
            before,
            keep_versions,
            require_snapshot=require_snapshot,
            force=force,
            dry_run=dry_run,
        )
        asked["limit"] = limit
        streams: dict[str, Scavenged] = {}
        uncovered: list[str] = []
        while True:
            params = {"pattern": pattern} | ({} if start is None else {"from": start})
            page = await self._remove("/scavenge", params, asked, ScavengedStreams)
            for each in page.streams:
                streams[each.stream_id] = _joined(streams.get(each.stream_id), each)
            uncovered += page.uncovered
            start = page.next
            if start is None or limit is not None:
                return ScavengedStreams([*streams.values()], uncovered, start)

    async def _remove(
        self, path: str, params: dict[str, str], asked: dict[str, Any], answer: type[wire.T]
    ) -> wire.T:
        body = wire.plain_body({name: value for name, value in asked.items() if value is not None})
        request = Request("POST", path, Effect.KEYED, params, body=body.raw, content_type=body.content_type)
        return wire.decode((await self._transport.call(request)).body, answer)


def _asked(
    before_version: int | None, before: Moment | None, keep_versions: int | None, **flags: bool
) -> dict[str, Any]:
    """The fields of a request to remove events. Raises InvalidRequest."""
    time = None if before is None else as_sent(moment(before, "before"))
    return {"before_version": before_version, "before": time, "keep_versions": keep_versions, **flags}


def _joined(earlier: Scavenged | None, later: Scavenged) -> Scavenged:
    """The combined result of two requests for one stream."""
    if earlier is None:
        return later
    return msgspec.structs.replace(
        later, events=earlier.events + later.events, bytes=earlier.bytes + later.bytes
    )
