"""Turns away the requests that reach an HTTPS node from the network without encryption."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from aiohttp import hdrs, web

from shoal.base.findings import Finding
from shoal.errors import Forbidden, ShoalError
from shoal.http.protocol.auth import Access, Authenticator
from shoal.http.protocol.routing import request_target

_HOST: Final = re.compile(r"(\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9_.-]{1,253})(:[0-9]{1,5})?")
_TARGET: Final = re.compile(r"/[!-~]*")
_REPORT_MS: Final = 3_600_000
_PERSISTENT_MS: Final = 300_000
"""A person who has mistyped a URL sees the refusal. A sender that still tries after this long probably tells nobody."""

_log = logging.getLogger("shoal.http")


class _Exposure(NamedTuple):
    access: Access
    sender: str
    first_ms: int
    last_ms: int


def redirect(request: web.BaseRequest) -> web.Response | None:
    """Return the response that sends a browser to HTTPS, or None if the request is not a visit to a page."""
    target = request_target(request.raw_path)
    is_visit = target.partition("?")[0] == "/" or "text/html" in request.headers.get(hdrs.ACCEPT, "")
    # A program that followed a redirect would work, and would keep sending its token in plain text first.
    is_anonymous = request.method in {"GET", "HEAD"} and hdrs.AUTHORIZATION not in request.headers
    if not (is_visit and is_anonymous and _TARGET.fullmatch(target) and (url := _https_url(request))):
        return None
    # Browsers remember a permanent redirect, but the board may later join a cluster without HTTPS.
    return web.Response(status=307, headers={hdrs.LOCATION: url + target})


def _https_url(request: web.BaseRequest) -> str | None:
    found = _HOST.fullmatch(request.headers.get(hdrs.HOST, ""))
    return found and f"https://{found[1]}{found[2] or ':80'}"


class PlainRequests:
    """Refuses plain requests, and reports the valid tokens that they have exposed."""

    def __init__(self, authenticator: Authenticator, now_ms: Callable[[], int]) -> None:
        self._authenticator = authenticator
        self._now_ms = now_ms
        self._exposures: dict[str, _Exposure] = {}
        """The refusals of each valid token, by the token's id."""

    async def refusal(
        self, request: web.BaseRequest, authorization: str | None, otherwise: str = ""
    ) -> Forbidden:
        """Return the error for a plain request. `otherwise` continues its remedy."""
        with suppress(ShoalError):  # a token that is not valid has no secret to lose
            access = await self._authenticator.authorize("read", authorization)
            self._note(access, (request.remote or "").removeprefix("::ffff:"))
        return Forbidden(
            f"this node refuses plain HTTP from the network, where others can read tokens: use "
            f"{_https_url(request) or 'https://'}, and trust the node's certificate authority "
            f"(`shoal manual operate/security`){otherwise}",
            reason="plain-http",
        )

    def _note(self, access: Access, sender: str) -> None:
        now_ms = self._now_ms()
        former = self._valid().get(access.token_id)
        exposure = _Exposure(access, sender, former.first_ms if former else now_ms, now_ms)
        self._exposures[access.token_id] = exposure
        if former is None or not self._is_recent(former):
            _log.warning("%s", _finding(exposure))

    def findings(self) -> list[Finding]:
        """Describe the tokens that were refused within the last hour, and are still valid."""
        return [_finding(each) for each in self._valid().values() if self._is_recent(each)]

    def _is_recent(self, exposure: _Exposure) -> bool:
        return abs(self._now_ms() - exposure.last_ms) < _REPORT_MS

    def _valid(self) -> dict[str, _Exposure]:
        """Forget the revoked tokens, and return the others."""
        why_invalid = self._authenticator.why_invalid
        self._exposures = {key: each for key, each in self._exposures.items() if not why_invalid(each.access)}
        return self._exposures


def _finding(exposure: _Exposure) -> Finding:
    token_id = exposure.access.token_id
    return Finding(
        "plain-token",
        "warning" if exposure.last_ms - exposure.first_ms >= _PERSISTENT_MS else "info",
        f"{exposure.sender} has sent the token {token_id} without encryption, and was refused",
        f"Give that sender an https:// URL and a new token, and run `shoal tokens revoke {token_id}`",
        token_id,
    )
