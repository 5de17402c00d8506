"""Posts a notification as JSON or requests a heartbeat's URL, and interprets the response."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from typing import Final, Literal
from urllib.parse import urljoin, urlsplit

import aiohttp
import msgspec

from shoal.base.silence import moved, unless_silent
from shoal.features.alarms.notify.chat_services import Post, compose, is_unified_push
from shoal.features.alarms.notify.outcome import Delivery, Outcome
from shoal.outbound.attempt import Attempt, ExchangeFailed, reason_for, verifying_context
from shoal.outbound.proxies import Proxy, proxy_for
from shoal.types import JSON

RETRY_AFTER_MAX_S: Final = 3600.0
"""The longest `Retry-After` that is honoured, so that a wrong header cannot silence an alarm for days."""

_UNKNOWN_CHECK: Final = b"OK (not found)"
"""What Healthchecks sends, with the status 200, for a mistyped or deleted check."""
_MESSAGE_REFUSALS: Final = {400, 409, 413, 422, 451}
"""With these statuses, the server refuses this particular message, and may still accept others."""
_HINTS: Final = {
    401: "check the login or the key in the URL",
    403: "check that the key in the URL is valid and permits posting",
    405: "the URL does not accept POST, or GET for a heartbeat",
    410: "the webhook or its channel was removed",
    413: "the notification is too large",
    429: "the server's rate limit was reached",
}
_RELAY_FAILURES: Final = {403, 407, 502, 503, 504}
"""The statuses with which a proxy says that it has not passed a request on."""
_PROXY_HINTS: Final = {
    403: "check that the proxy allows the target's host and port",
    407: "check the user and password in that variable",
}
_CHECK_PROXY: Final = "check that the proxy can reach the target, or add the target's host to NO_PROXY"


def transmit(url: str, delivery: Delivery | None, attempt: Attempt) -> Outcome:
    """Post a notification once, or GET a heartbeat's URL for None. Raises ExchangeFailed."""
    proxy = proxy_for(url, os.environ)
    tls = verifying_context() if url.lower().startswith("https:") or (proxy and proxy.server.tls) else None
    try:
        # This function is called in a worker thread, so the request needs its own event loop.
        outcome = asyncio.run(_request(url, delivery, attempt, tls, proxy))
    except (ExchangeFailed, OSError, aiohttp.ClientError) as error:
        outcome = Outcome("failed", reason_for(error))
    # Often nothing shows whether the proxy or the server has failed, so every error names the proxy.
    return outcome._replace(error=f"through {proxy}: {outcome.error}") if proxy and outcome.error else outcome


async def _request(
    url: str, delivery: Delivery | None, attempt: Attempt, tls: ssl.SSLContext | None, proxy: Proxy | None
) -> Outcome:
    method = "GET"
    sent = Post(url, {}, hint="check the URL")
    body = None
    # At most the beginning of a response is read, so compression is neither requested nor undone.
    headers = {"User-Agent": "shoal", "Accept-Encoding": "identity"}
    if delivery is not None:
        method = "POST"
        sent = compose(url, delivery.notification, delivery.when)
        headers |= {"Content-Type": JSON, "Idempotency-Key": delivery.notification.id, **sent.headers}
        body = msgspec.json.encode(sent.body)
    login = _login_of(proxy)
    # Without a tunnel, the proxy reads the request itself, and may respond in the server's place, even from its cache.
    is_relayed = proxy is not None and not url.lower().startswith("https:")
    if is_relayed:
        headers |= {"Cache-Control": "no-cache", **login}
    # A notification is a few packets, so its time goes into round trips: first to connect, and then for the response.
    steps = aiohttp.TraceConfig()
    steps.on_connection_create_end.append(_connected)
    jar = aiohttp.DummyCookieJar()  # A real jar would log the text of a malformed cookie.
    try:
        async with (
            unless_silent(attempt.left_s()),
            aiohttp.ClientSession(auto_decompress=False, cookie_jar=jar, trace_configs=[steps]) as session,
            session.request(
                method,
                sent.url,
                data=body,
                headers=headers,
                ssl=tls or True,
                allow_redirects=False,
                proxy=proxy and proxy.url,
                proxy_headers=login,
            ) as response,
        ):
            if is_relayed and response.status in _RELAY_FAILURES:
                hint = _PROXY_HINTS.get(response.status, _CHECK_PROXY)
                error_text = f"the proxy or the server responded with {response.status}: {hint}"
                return Outcome("failed", error_text, retry_after_s(response.headers, time.time()))
            if delivery is None and await response.content.read(len(_UNKNOWN_CHECK)) == _UNKNOWN_CHECK:
                return Outcome("failed", "the server has no such check: copy its URL again")
            # ntfy is a push service for phones, which can run on any host. Once a response reveals it, the sender
            # combines notifications, because people read them. With a UnifiedPush URL, ntfy passes them to a program
            # instead, which needs them one by one.
            is_ntfy = not is_unified_push(url) and await _is_from_ntfy(response)
            return _outcome(sent, response.status, response.headers)._replace(is_ntfy=is_ntfy)
    except aiohttp.ClientConnectorError as error:
        reason = reason_for(
            error.certificate_error
            if isinstance(error, aiohttp.ClientConnectorCertificateError)
            else error.os_error
        )
        if proxy and (error.host, error.port) == (proxy.server.host, proxy.server.port):
            reason = f"cannot connect to the proxy: {reason}; check that variable"
        raise ExchangeFailed(reason) from None
    except aiohttp.ClientHttpProxyError as error:
        hint = _PROXY_HINTS.get(error.status, _CHECK_PROXY)
        raise ExchangeFailed(f"the proxy responded with {error.status}: {hint}") from None
    except aiohttp.ServerDisconnectedError:
        raise ExchangeFailed("the server closed the connection: check the scheme and the port") from None
    except UnicodeEncodeError:
        raise ExchangeFailed(
            "the user and password of a webhook must contain only Latin-1 characters"
        ) from None
    except aiohttp.ClientResponseError:
        raise ExchangeFailed(
            "the server's response is not valid HTTP: check the scheme and the port"
        ) from None


def _login_of(proxy: Proxy | None) -> dict[str, str]:
    """Return the header with a proxy's login. In the proxy's URL, aiohttp would copy the login into its errors."""
    if proxy is None or not (proxy.server.user or proxy.server.password):
        return {}
    return {"Proxy-Authorization": aiohttp.encode_basic_auth(proxy.server.user, proxy.server.password)}


async def _connected(*_: object) -> None:
    moved()


async def _is_from_ntfy(response: aiohttp.ClientResponse) -> bool:
    """Return whether the body is one of ntfy's, which are one line: the published message, or an error."""
    if response.content_type == JSON:
        with suppress(Exception):  # the status has decided the outcome, however bad or slow the body is
            match msgspec.json.decode(await asyncio.wait_for(response.content.readline(), 1)):
                case {"id": str(), "time": int(), "event": "message", "topic": str()}:
                    return True
                case {"code": int(code), "http": response.status, "error": str()}:
                    # An error code of ntfy is the HTTP status with two more digits, such as 42901.
                    return code // 100 == response.status
    return False


def _outcome(request: Post, status: int, headers: Mapping[str, str]) -> Outcome:
    if status // 100 == 2:
        return Outcome("delivered")
    error = f"the server responded with {status}"
    if status // 100 == 3:  # following a 301 or 302 would turn the POST into a GET, which delivers nothing
        error += (
            f", and redirects are not followed: {_redirect_hint(request.url, headers.get('Location', ''))}"
        )
    elif hint := request.hint if status == HTTPStatus.BAD_REQUEST else _HINTS.get(status):
        error += f": {hint}"
    pause_s = retry_after_s(headers, time.time())
    kind: Literal["refused", "failed"] = (
        "refused" if status in _MESSAGE_REFUSALS and not pause_s else "failed"
    )
    return Outcome(kind, error, pause_s)


def _redirect_hint(url: str, location: str) -> str:
    """Return advice on how to avoid a redirect. The advice omits `location`, which may contain an API key."""
    try:
        old, new = urlsplit(url), urlsplit(urljoin(url, location))
    except ValueError:
        return "use the final URL"
    if new.hostname != old.hostname:
        return "it points to another host, which may be a login page; use the final URL"
    if (old.scheme, new.scheme) == ("http", "https"):
        return "use https://"
    return "add / to the path" if new.path == f"{old.path}/" else "use the final URL"


def retry_after_s(headers: Mapping[str, str], now_s: float) -> float:
    """Return the seconds that the `Retry-After` header asks to wait, or 0.

    A date is compared with the response's `Date` header, because the board's clock may be wrong.
    """
    value = headers.get("Retry-After", "")
    try:
        pause_s = float(value)
    except ValueError:
        until_s = _epoch_s(value)
        pause_s = until_s - (_epoch_s(headers.get("Date", "")) or now_s) if until_s else 0
    return min(pause_s, RETRY_AFTER_MAX_S) if pause_s > 0 else 0.0


def _epoch_s(date: str) -> float | None:
    try:
        parsed = parsedate_tz(date)
        return float(mktime_tz(parsed)) if parsed else None
    except (ValueError, OverflowError):
        return None
