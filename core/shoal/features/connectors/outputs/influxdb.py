"""Sends events to InfluxDB 1, 2 or 3. Sending a point twice is harmless, because InfluxDB overwrites it."""

from __future__ import annotations

import asyncio
import gzip
import re
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote, urlsplit

import aiohttp
from yarl import URL

from shoal.features.connectors.definitions import server_of
from shoal.features.connectors.outputs.delivery import begin_attempt
from shoal.features.connectors.outputs.http_session import HttpSession
from shoal.features.connectors.outputs.influxdb_points import (
    Field,
    Point,
    measurements_with,
    rename,
    to_points,
)
from shoal.features.connectors.outputs.influxdb_replies import Reply, read_reply
from shoal.features.connectors.outputs.target import Outage, Refused, url_options
from shoal.outbound.attempt import RESPONSE_BYTES, verifying_context
from shoal.types import Event

_FORMS: Final = (
    "write influxdb://USER:PASSWORD@HOST/DATABASE for InfluxDB 1, "
    "or influxdb://TOKEN@HOST?org=ORGANISATION&bucket=BUCKET for InfluxDB 2 and 3"
)
_BAD_NAME: Final = re.compile(r"\b(db|database|bucket|namespace) name", re.IGNORECASE)
_MAX_CONFLICTS: Final = 16
"""The maximum number of field type conflicts that are resolved within one batch.

Each conflict sends all points again, so a batch with more conflicts is split in half.
"""
_MAX_CONFLICTS_OF_EVENT: Final = 250
"""An event with more conflicts is parked, because its requests would hold up all later events."""
_TOO_OLD: Final = (
    "the event is older than InfluxDB's retention policy allows; lengthen the retention and send the parked events "
    "again (`shoal output replay`), or give them up (`shoal output skip`)"
)
_VALUES: Final = {"float": "numbers", "string": "texts", "boolean": "booleans"}


class Influxdb:
    """Posts each batch of events as compressed line protocol. The constructor raises ValueError for a wrong URL.

    `warn` is called with a text for the user whenever a field has to be renamed.
    """

    _session: HttpSession | None = None

    def __init__(self, url: str, warn: Callable[[str], None]) -> None:
        self._warn = warn
        server = server_of(url, "output")
        query = url_options(url, ("db", "rp", "org", "bucket"))
        self._headers = {"Content-Type": "text/plain", "Content-Encoding": "gzip", "User-Agent": "shoal"}
        name = "bucket" if "org" in query else "db"
        if (path := unquote(urlsplit(url).path.strip("/"))) and query.setdefault(name, path) != path:
            raise ValueError(_FORMS)
        if query.keys() == {"org", "bucket"}:
            route = "/api/v2/write"
            authorization = f"Token {server.password or server.user}"
        elif query.keys() - {"rp"} == {"db"}:
            # The v1 API expects a token as the password. In a URL such as TOKEN@HOST, the token is parsed as the user.
            login = f"{server.user}:{server.password or server.user}"
            route = "/write"
            authorization = f"Basic {b64encode(login.encode()).decode()}"
        else:
            raise ValueError(_FORMS)
        if not authorization.isprintable():
            raise ValueError("the token must not contain control characters")
        if server.user or server.password:
            self._headers["Authorization"] = authorization
        scheme = "https" if server.tls else "http"
        self._url = URL.build(scheme=scheme, host=server.host, port=server.port, path=route, query=query)

    async def connect(self) -> str:
        """Check the credentials and the database name by sending an empty write. Return the database's URL."""
        tls = await asyncio.to_thread(verifying_context) if self._url.scheme == "https" else None
        self._session = HttpSession(tls, RESPONSE_BYTES, decompress=True)
        reply = await self._write(())
        if reply.status == HTTPStatus.BAD_REQUEST:
            # InfluxDB 2 and 3 refuse an empty write once they have accepted the credentials. A server that expects TLS
            # responds with 400 too, but does so to every request.
            if _BAD_NAME.search(reply.message) or not (reply.is_json or await self._understands_requests()):
                raise reply.wrong_setup()
        elif reply.status != HTTPStatus.NO_CONTENT:
            failure = reply.failure()
            raise reply.wrong_setup() if isinstance(failure, Refused) else failure
        return str(self._url)

    async def _understands_requests(self) -> bool:
        return (await self._request("GET", self._url.with_path("/ping"))).status != HTTPStatus.BAD_REQUEST

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Write a point for each event.

        If InfluxDB already has a field with a different type, the field is renamed and the points are sent again.
        """
        points, refused = await asyncio.to_thread(to_points, events)
        # This is a stack of the groups of points that remain to be written. A refusal has one of three results:
        # - A field has another type in InfluxDB. It is renamed, and the group is sent again.
        # - The oldest points are at fault. They enter `refused` by their positions, and the others are sent again.
        # - The culprit is unknown. `Refused` then makes the caller halve the batch, or park a single event.
        waiting = [points]
        conflicts = 0
        while waiting:
            if not (points := waiting.pop()) or (reply := await self._refusal_of(points)) is None:
                continue
            # A conflict is (field name, measurement, refused type).
            if conflict := reply.conflict():
                conflicts += 1
                if conflicts > (_MAX_CONFLICTS if len(events) > 1 else _MAX_CONFLICTS_OF_EVENT):
                    raise Refused(reply.reason)
                if not (groups := await self._resolve(points, *conflict)):
                    raise Refused(reply.reason)
                waiting += groups
                continue
            points = sorted(points, key=lambda point: point.time_ns)
            count = await self._count_refused(points, reply)
            reason = _TOO_OLD if reply.too_old else reply.reason
            refused |= {point.position: reason for point in points[:count]}
            waiting.append(points[count:])
        return refused

    async def _resolve(
        self, points: list[Point], name: str, measurement: str | None, kind: str
    ) -> list[list[Point]]:
        """Rename a field that has another type in InfluxDB. Return the groups of points to send again, or none."""
        # InfluxDB 3 does not name the measurement, so the candidates are halved until only one is left.
        if measurement is None:
            suspects = await asyncio.to_thread(measurements_with, points, name, kind)
            if len(suspects) != 1:
                # The field must keep its name in the measurements that have no conflict, so send them apart.
                half = set(suspects[::2])
                first = [point for point in points if point.measurement in half]
                return [[point for point in points if point.measurement not in half], first] if first else []
            measurement = suspects[0].replace("\\", "")
        names = await asyncio.to_thread(rename, points, Field(name, measurement, kind))
        for new in sorted(names):
            self._warn(
                f'{_VALUES[kind]} of the field "{name}" are written to "{new}" where InfluxDB already has another type '
                f'in "{measurement}". Query both fields, and give events with different types of value different '
                "event types (--type-template of an input)"
            )
        return [points] if names else []

    async def _count_refused(self, points: list[Point], reply: Reply) -> int:
        """Return how many of the oldest `points` InfluxDB refuses. Raises Refused if the batch has to be split instead.

        Splitting would cost two requests for each event of a history that is older than the retention policy.
        """
        # InfluxDB has said how many points it dropped. Sending that many of the oldest alone shows if it meant those.
        if count := reply.dropped:
            if count == len(points):
                return count
            if count < len(points):
                oldest = await self._refusal_of(points[:count])
                if oldest and oldest.dropped == count and not oldest.conflict():
                    return count
        # InfluxDB blames the age of some points, but gives no count.
        elif reply.too_old:
            if count := await self._count_too_old(points):
                return count
        # If an empty write gets the same refusal, the point is not at fault.
        elif len(points) == 1 and await self._write(()) == reply:
            raise reply.wrong_setup()
        raise Refused(reply.reason)

    async def _count_too_old(self, points: list[Point]) -> int:
        """Search `points`, which are sorted by time, for the first that is not too old. Start with the newest."""
        low = 0
        high = len(points)
        middle = len(points) - 1
        while low < high:
            reply = await self._refusal_of([points[middle]])
            low, high = (middle + 1, high) if reply and reply.too_old else (low, middle)
            middle = (low + high) // 2
        return low

    async def _refusal_of(self, points: Sequence[Point]) -> Reply | None:
        """Write the points. Return the response if InfluxDB refuses some of them. Raises Outage, WrongSetup."""
        begin_attempt()
        reply = await self._write(points)
        if reply.status == HTTPStatus.NO_CONTENT:
            return None
        # `failure` gives Refused if the points are at fault, and otherwise Outage or WrongSetup.
        if isinstance(failure := reply.failure(), Refused):
            return reply
        raise failure

    async def _write(self, points: Sequence[Point]) -> Reply:
        return await self._request("POST", self._url, await asyncio.to_thread(_compress, points))

    async def _request(self, method: str, url: URL, body: bytes | None = None) -> Reply:
        if self._session is None:
            raise Outage("not connected to InfluxDB")
        try:
            response, text = await self._session.request(method, url, self._headers, body)
        except aiohttp.ClientConnectorCertificateError as error:
            raise error.certificate_error from None
        except aiohttp.ClientConnectorError as error:
            raise error.os_error from None
        except aiohttp.ClientError:
            raise Outage(
                "InfluxDB sent no valid response; if this repeats, check the scheme and the port"
            ) from None
        return read_reply(response.status, text)

    async def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            await self._session.close()


def _compress(points: Sequence[Point]) -> bytes:
    return gzip.compress("".join(map(Point.line, points)).encode(), compresslevel=3, mtime=0)
