"""Preconditions of a request: `If-Match`, `If-None-Match` (RFC 9110, 13.1) and `expected_version`.

An unsupported precondition is refused, because ignoring it could allow a write that the client wanted to prevent.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import hdrs, web
from msgspec import UNSET, UnsetType

from shoal.errors import InvalidRequest, ShoalError, WrongExpectedVersion
from shoal.http.protocol import params
from shoal.http.protocol.context import Call
from shoal.types import ANY_VERSION, MAX_VERSION, NO_STREAM, STREAM_EXISTS

MATCH: Final = "If-Match"
NONE_MATCH: Final = "If-None-Match"
READS: Final = frozenset({"GET", "HEAD"})

_ETAG: Final = re.compile(r'"(0|[1-9][0-9]{0,15})"')
_ANY_TAG: Final = re.compile(r'(?:W/)?("[^"]*")')
_UNSUPPORTED: Final = {
    "If-Unmodified-Since": "resources have no modification time; send an expected version instead",
    "Content-Range": "partial updates are not supported; send the whole body",
    "Idempotency-Key": "it is not a header that this release supports; give each event an id to make retries safe",
}
"""Request headers that cause a write to be refused, each with the advice to give to the client.

A route can declare that it supports one of them.
"""
_CHECKED: Final = (MATCH, NONE_MATCH, *_UNSUPPORTED)


def refuse_unsupported(request: web.BaseRequest, honoured: tuple[str, ...]) -> None:
    """Raise InvalidRequest if the request has a precondition header that is not listed in `honoured`."""
    headers = request.headers
    if not any(map(headers.__contains__, _CHECKED)):
        return
    reads = request.method in READS
    if not reads:
        for name, remedy in _UNSUPPORTED.items():
            if name in headers and name not in honoured:
                raise InvalidRequest(f"{name} is refused: {remedy}", pointer=name)
    for name in (MATCH, NONE_MATCH):
        if name not in headers or name in honoured:
            continue
        if reads and name == NONE_MATCH and headers[name].strip() != "*":
            # This resource has no ETag, so `If-None-Match` with a list of ETags is always satisfied. Ignore the header.
            continue
        raise InvalidRequest(
            f"{name} is refused because this resource has no ETag: leave it out, or see /openapi.json for alternatives",
            pointer=name,
        )


def given(request: web.BaseRequest) -> bool:
    """Whether the request has a precondition in a header."""
    return hdrs.IF_MATCH in request.headers or hdrs.IF_NONE_MATCH in request.headers


def status_of(request: web.BaseRequest, error: ShoalError) -> int | None:
    """Return 412 if `error` is the failure of a precondition header, and None for all other errors."""
    return 412 if isinstance(error, WrongExpectedVersion) and given(request) else None


def expected_by_header(call: Call) -> int | None:
    """Return a write's expected version from `If-Match` or `If-None-Match`, or None. Raises InvalidRequest."""
    if not given(call.request):
        return None
    none_match = call.header(NONE_MATCH)
    if none_match is None:
        return _matched(call)
    if MATCH in call.request.headers:
        raise InvalidRequest(f"{MATCH} and {NONE_MATCH} exclude each other", pointer=MATCH)
    if none_match != "*":
        raise InvalidRequest(
            f"{NONE_MATCH} must be *, which requires that the stream does not exist yet", pointer=NONE_MATCH
        )
    return NO_STREAM


def _matched(call: Call) -> int | None:
    match = call.header(MATCH)
    if match is None:
        return None
    if match == "*":
        return STREAM_EXISTS
    etag = _ETAG.fullmatch(match)
    if etag is None or int(etag[1]) > MAX_VERSION:
        raise InvalidRequest(f'{MATCH} must be * or one version in quotes, such as "3"', pointer=MATCH)
    return int(etag[1])


def page_headers(version: int) -> dict[str, str]:
    """Return the headers for a page of a stream: the stream's version as the ETag, and `Cache-Control: no-store`.

    Caching is forbidden because a page can change while its ETag stays the same. That happens when old events are
    removed or their times are corrected.
    """
    return {"ETag": f'"{version}"', "Cache-Control": "no-store"}


def client_has_version(call: Call, version: int) -> bool:
    """Whether `If-None-Match` says that the client already has the stream at this version.

    Raises WrongExpectedVersion if `If-Match` names another version, and InvalidRequest if a header is malformed.
    """
    expected = _matched(call)
    if expected not in {None, STREAM_EXISTS, version}:
        raise WrongExpectedVersion(call.stream_id, int(expected or 0), version)
    tags = ",".join(call.request.headers.getall(NONE_MATCH, ()))
    if tags.strip() == "*":
        return True
    if _ANY_TAG.sub("", tags).strip(", \t"):
        raise InvalidRequest(f'{NONE_MATCH} must be * or ETags in quotes, such as "3"', pointer=NONE_MATCH)
    return f'"{version}"' in _ANY_TAG.findall(tags)


def single_expected_version(*sources: int | UnsetType | None) -> int:
    """Return the one expected version among `sources` (query, body, header), or ANY_VERSION if there is none.

    Raises InvalidRequest if the version is invalid or is given more than once.
    """
    named = None
    for version in sources:
        if version is None or version is UNSET:
            continue
        if named is not None:
            raise InvalidRequest(
                "the expected version is given more than once: in the query, the body or a header",
                pointer="expected_version",
            )
        named = version
    return ANY_VERSION if named is None else check_expected_version(named, "expected_version")


def check_expected_version(version: int, pointer: str) -> int:
    """Validate and return an expected version. Raises InvalidRequest for -3: only -1, -2 and -4 are special values."""
    # The special values are NO_STREAM (-1), ANY_VERSION (-2) and STREAM_EXISTS (-4). The request's schema checks the
    # range from -4 upwards, but a range cannot exclude -3.
    if version == params.NO_EXACT_VERSION:
        raise InvalidRequest(
            "the expected version -3 is not valid; the special values are -1, -2 and -4", pointer=pointer
        )
    return version
