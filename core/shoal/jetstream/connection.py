"""A node's connection to NATS: it logs in, reports trouble, and calls the JetStream API.

NATS reports trouble through `_on_error`, which keeps three kinds apart. A *refusal* is a rejected login or certificate,
which a retry cannot cure. A *denial* is a missing permission for a subject. Any other *failure* may pass by itself.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import ssl
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import msgspec
from nats import errors

from shoal.base.backoff import backoff
from shoal.base.text import escape_lines
from shoal.config import DEFAULT_JETSTREAM_CLUSTER, Config
from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.client import Broken, CheckingClient, Refused, keeping_cancellation
from shoal.jetstream.credentials import UserKey
from shoal.jetstream.names import Names
from shoal.system.node_files import STREAM_FILE

_log = logging.getLogger("shoal.jetstream")

PATIENCE_S: Final = 10.0
"""How long to keep retrying a connection to NATS, or a JetStream API call.

It exceeds the nine seconds that JetStream may need to elect a new leader.
"""
_RETRY_S: Final = 0.2
_REMEMBER_S: Final = 120.0
# JetStream's error codes for no leader, stream offline and too many requests.
_TRANSIENT: Final = frozenset({10008, 10118, 10167})


class ApiError(Unavailable):
    """JetStream refused a request. `err_code` is JetStream's number for the reason."""

    def __init__(self, subject: str, error: Mapping[str, Any]) -> None:
        self.err_code: int = error.get("err_code", 0)
        self.transient = self.err_code in _TRANSIENT
        super().__init__(
            escape_lines(f"NATS refused {subject}: {error.get('description')} ({self.err_code})")
        )


async def connect(config: Config, name: str, patience_s: float = PATIENCE_S) -> Connection:
    """Connect to one of the configured servers. `name` identifies the client in the monitoring of NATS.

    Raises ConfigError if the operator must act, and Unavailable if no server responds in time.
    """
    connection = Connection(config)
    try:
        await connection.open(name, patience_s)
    except BaseException:
        await connection.close()
        raise
    return connection


async def remembered(data_dir: Path) -> str | None:
    """Return the recorded creation time of the NATS stream that this data directory caches, or None."""
    try:
        return await asyncio.to_thread((data_dir / STREAM_FILE).read_text, errors="replace")
    except FileNotFoundError:
        return None


class Connection:
    """A NATS connection that reconnects until it is closed.

    While it is disconnected, `client.publish` raises an error instead of buffering the message.
    """

    def __init__(self, config: Config, *, is_probe: bool = False) -> None:
        self.config: Final = config
        self.settings: Final = config.nats
        self.names: Final = Names(config.cluster_id or DEFAULT_JETSTREAM_CLUSTER, config.nats.domain)
        self.client: Final = CheckingClient(config.nats, self._on_error)
        self.on_reconnected: Final[list[Callable[[], None]]] = []
        self._is_probe = is_probe
        """Whether this connection only looks for a log of the guests, so that its errors are not logged."""
        # `_started` says that `open` has tried to connect, and `was_opened` that it has succeeded.
        self._started = self.was_opened = False
        self._refusals: dict[str, ConfigError] = {}
        """The permanent error of each server that has refused the first connection."""
        self._failure = "no response"
        # These are the text and the monotonic time of the latest denied publish. NATS reports a denial only to
        # `_on_error`, so `api` looks here when a request gets no response.
        self._denial = ""
        self._denied_s = 0.0
        self._denied_subscription: str | None = None
        # These warnings are not repeated until the client has reconnected.
        self._logged: set[str] = set()

    async def open(self, name: str, patience_s: float) -> None:
        """Connect to NATS for the first time.

        Raises ConfigError if the operator must act, and Unavailable if no server responds within `patience_s` seconds.
        """
        settings = self.settings
        if settings.credentials_file is not None:
            # The key is loaded only to report an unusable file at once. The client reads it again for each login.
            await asyncio.to_thread(UserKey, settings.credentials_file)
        if _login(settings.servers) and re.search(r"--nats[ =]\S*@", " ".join(sys.argv)):
            _log.warning("other users can see the login in --nats with `ps`. Use SHOAL_NATS_SERVERS instead")
        self._started = True
        try:
            async with asyncio.timeout(patience_s):
                await self.client.connect(
                    # Shuffle the servers only once. If nats-py does not shuffle them, it tries a failed server last.
                    random.sample(settings.addresses, len(settings.addresses)),
                    dont_randomize=True,
                    name=f"shoal {self.names.cluster_id} {name}",
                    inbox_prefix=self.names.inbox,
                    max_reconnect_attempts=-1,
                    reconnect_time_wait=_RETRY_S,  # type: ignore[arg-type]
                    ping_interval=1,
                    pending_size=0,
                    error_cb=self._on_error,
                    disconnected_cb=self._on_disconnected,
                    reconnected_cb=self._on_reconnected,
                    **_login(settings.servers),
                )
                # The account's payload limit arrives before the response to this ping.
                with keeping_cancellation(), suppress(errors.Error):  # the next use reports a failure
                    await self.client.flush()
        except TimeoutError:
            self._failure = "; ".join(map(str, self._refusals.values())) or self._failure
            raise Unavailable(self._disconnected()) from None
        self.was_opened = True
        self._failure = "no response"

    async def close(self) -> None:
        """Close the connection for good."""
        if self._started:
            await self.client.close()

    @property
    def problem(self) -> str | None:
        """Says why the node receives no messages: it is disconnected, or a subscription was denied."""
        if not self.client.is_connected:
            return self._disconnected()
        # Once NATS has denied a subscription, it stays denied until the client reconnects.
        return self._denied_subscription

    @property
    def denial(self) -> str | None:
        """A description of a recent publish that NATS refused for lack of permission, or None."""
        return self._denial if self._denial and time.monotonic() < self._denied_s + _REMEMBER_S else None

    async def api(
        self, operation: str, request: Mapping[str, Any] | None = None, patience_s: float = PATIENCE_S
    ) -> dict[str, Any]:
        """Call the JetStream API, such as `STREAM.INFO.name`. The request may be sent more than once.

        Raises ApiError if JetStream refuses, ConfigError for a missing permission, and otherwise Unavailable.
        """
        subject = f"{self.names.api}.{operation}"
        body = b"" if request is None else msgspec.json.encode(request)
        began_s = time.monotonic()
        timeouts = 0
        while True:
            try:
                message = await self.client.request(subject, body, timeout=backoff(timeouts + 1, 0.5, 4.0))
            except errors.Error as error:
                # JetStream drops requests while it has no leader, so back off and retry.
                if isinstance(error, TimeoutError):
                    timeouts += 1
                # Check whether NATS has denied this request. Only the end of the subject is compared, because a server
                # of the JetStream domain reports `$JS.DOMAIN.API.X` as `$JS.API.X`.
                if f'.api.{operation}"'.lower() in self._denial and self._denied_s >= began_s:
                    raise ConfigError("nats.credentials_file", self._denial) from None
                # Responses come to the inbox, so none can arrive if the subscription to it was denied.
                if self.names.inbox.lower() in (denied := self._denied_subscription or ""):
                    raise ConfigError("nats.credentials_file", denied) from None
                # "No responders" means that nothing serves the JetStream API at the moment. That is final in two cases:
                # - The server has no JetStream, and neither a cluster nor a domain to which it could pass the request.
                # - This is the guests' probe, and its time is up. A leaf node (a server that relays to a NATS cluster)
                #   may never pass on the requests of guests. The probe waits first, because the leaf node may also just
                #   be reconnecting the guests' account.
                may_reach_jetstream = self.settings.domain or any(
                    map(self.client.greeting.get, ("jetstream", "cluster"))
                )
                is_final = not may_reach_jetstream or (
                    self._is_probe and time.monotonic() >= began_s + patience_s
                )
                if isinstance(error, errors.NoRespondersError) and is_final:
                    problem = f"{self.client.server} runs without JetStream. Start it with --jetstream"
                    raise ConfigError("nats.servers", problem) from None
                advice = "Check that JetStream is enabled, that most of its servers run, and nats.domain"
                failure = Unavailable(self.problem or f"JetStream does not respond to {subject}. {advice}")
            else:
                response: dict[str, Any] = msgspec.json.decode(message.data)
                if "error" not in response:
                    return response
                failure = ApiError(subject, response["error"])
                if not failure.transient:
                    raise failure
            if time.monotonic() >= began_s + patience_s:
                raise failure
            await asyncio.sleep(_RETRY_S)

    def _disconnected(self) -> str:
        servers = ", ".join(self.settings.addresses)
        return f"there is no connection to NATS ({self._failure}). Check the servers {servers}"

    async def _on_error(self, error: Exception) -> None:
        if self.client.is_closed:
            return
        if isinstance(error, Broken):
            error = error.reason
        server = self.client.server
        text = escape_lines(str(error).removeprefix("nats: ")) or "no response"
        if "permissions violation" in text:
            text = f"NATS reports a {text}. Give the node's user the permissions in `shoal manual reference/jetstream`"
            if "for subscription" in text:
                self._denied_subscription = text
            else:
                self._denial = text
                self._denied_s = time.monotonic()
        elif refusal := _refusal(server, error, text):
            if not self.was_opened:
                # Raising here ends `open`. That happens once every server has refused, including those that the client
                # has discovered. If a server refuses a second time, all have been tried, and it is enough that as many
                # have refused as are configured.
                needed = self.settings.servers if server in self._refusals else self.client.servers
                self._refusals[server] = refusal
                if len(self._refusals) >= len(needed):
                    raise refusal from None
            text = self._failure = str(refusal)
        else:
            text = self._failure = f"{server}: {text}"
        should_log = (self.was_opened or server in self._refusals) and not self._is_probe
        if should_log and text not in self._logged and len(self._logged) < 100:
            self._logged.add(text)
            _log.warning("%s", text)

    async def _on_disconnected(self) -> None:
        self._denied_subscription = None
        if not self.client.is_closed:
            _log.warning("lost the connection to %s: reconnecting", self.client.server)

    async def _on_reconnected(self) -> None:
        self._failure = "no response"
        self._logged.clear()
        _log.info("reconnected to %s", self.client.server)
        for callback in self.on_reconnected:
            callback()


def _login(servers: tuple[str, ...]) -> dict[str, Any]:
    """Extract the password or token from the server URLs, and return it as connection options.

    Unlike credentials in a URL, options also apply to the NATS servers that the client discovers later.
    """
    for url in map(urlsplit, servers):
        if url.password is not None:
            return {"user": unquote(url.username or ""), "password": unquote(url.password)}
        if url.username is not None:
            return {"token": unquote(url.username)}
    return {}


def _refusal(server: str, error: Exception, text: str) -> ConfigError | None:
    """Return a ConfigError with advice if a connection error is permanent, or None if a retry may help."""
    if isinstance(error, Refused):
        return error.reason
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = "Give its authority with --nats-ca, and use a host name that the certificate lists"
        return ConfigError("nats.ca_file", f"{server} is not trusted: {error.verify_message}. {advice}")
    if isinstance(error, ssl.SSLError) and ("CERTIFICATE" in text or "UNKNOWN_CA" in text):
        return ConfigError("nats.cert_file", f"{server} needs a client certificate that it trusts: {text}")
    if "authorization violation" in text.lower():
        advice = (
            "Check --nats-credentials, or the password or token in the URL, and that they have not expired"
        )
        return ConfigError("nats.credentials_file", f"{server} does not accept this node. {advice}")
    return None
