"""A subclass of the nats-py client that checks each server before using it, and never stops reconnecting.

No other module may use a private name of nats-py. tests/unit/libraries/test_nats.py lists those that this one uses.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any, cast

from nats import errors
from nats.aio.client import Client, ErrorCallback, Srv
from nats.aio.msg import Msg
from nats.aio.transport import TcpTransport, Transport

from shoal.base.address import join_address
from shoal.base.transports import abort
from shoal.config import NatsConfig
from shoal.errors import ConfigError
from shoal.jetstream.credentials import UserKey, tls_context
from shoal.jetstream.requirements import check_greeting, check_key


class Refused(errors.Error):
    """Wraps a ConfigError as a nats-py error, because nats-py tries the next server only after its own errors."""

    def __init__(self, reason: ConfigError) -> None:
        self.reason = reason


class Broken(errors.Error, ConnectionError):
    """The transport has failed with `reason`. What was being sent may have arrived, or be sent after a reconnection.

    Callers catch it as an error of nats-py, and nats-py itself reconnects only after an OSError.
    """

    def __init__(self, reason: Exception) -> None:
        super().__init__(f"the connection broke: {reason!r}")
        self.reason = reason


@contextlib.contextmanager
def _translating() -> Iterator[None]:
    """Raise the transport's errors as `Broken`. uvloop raises RuntimeError if a closed transport is used."""
    try:
        yield
    except (OSError, RuntimeError) as error:
        raise Broken(error) from error


@contextlib.contextmanager
def keeping_cancellation() -> Iterator[None]:
    """Raise a cancellation that the body has swallowed.

    nats-py waits with `asyncio.wait_for`, which in Python 3.11 drops a cancellation that arrives with the result.
    """
    task = asyncio.current_task()
    before = 0 if task is None else task.cancelling()
    try:
        yield
    finally:
        if task is not None and task.cancelling() > before:
            raise asyncio.CancelledError


class _Socket(TcpTransport):
    """A TCP transport that fails only with `Broken`, and closes without waiting.

    All I/O of nats-py passes through it, and nats-py hands a transport's errors on to whoever called it. Its own
    transport would also wait forever after a failed TLS handshake, or if the server is frozen.
    """

    async def connect(self, *args: Any, **kwargs: Any) -> None:
        with _translating():
            await super().connect(*args, **kwargs)

    async def connect_tls(self, *args: Any, **kwargs: Any) -> None:
        with _translating():
            await super().connect_tls(*args, **kwargs)
            transport = self._io_writer and self._io_writer.transport
            protocol = transport and transport.get_protocol()
            if not transport or not protocol:
                reason = self._io_reader and self._io_reader.exception()
                raise reason or ConnectionResetError("closed during the TLS handshake")
            # Without this call, asyncio logs a warning whenever the server closes the connection.
            protocol.connection_made(transport)

    def write(self, payload: bytes) -> None:
        with _translating():
            # What a closed transport does with data differs between loops and versions of Python.
            if self._io_writer is None or self._io_writer.is_closing():
                raise ConnectionResetError("the connection is closed")
            self._io_writer.write(payload)

    def writelines(self, payload: list[bytes]) -> None:
        self.write(b"".join(payload))

    async def drain(self) -> None:
        with _translating():
            await super().drain()  # type: ignore[no-untyped-call]

    async def read(self, buffer_size: int) -> bytes:
        with _translating():
            return cast("bytes", await super().read(buffer_size))

    async def readline(self) -> bytes:
        with _translating():
            return cast("bytes", await super().readline())  # type: ignore[no-untyped-call]

    def close(self) -> None:
        if self._bare_io_writer is not None:
            abort(self._bare_io_writer.transport)

    async def wait_closed(self) -> None:
        await asyncio.sleep(0)


class CheckingClient(Client):
    """A NATS client with extra connection checks. It overrides private methods, as nats-py has no hooks.

    `report_error` receives the errors that the server sends.
    """

    def __init__(self, settings: NatsConfig, report_error: ErrorCallback) -> None:
        super().__init__()
        self._report_error = report_error
        self._settings = settings
        self._socket = _Socket()  # type: ignore[no-untyped-call]
        self._needs_tls = bool(settings.ca_file or settings.cert_file) or any(
            url.startswith("tls:") for url in settings.servers
        )
        self.server = "NATS"
        """Names the server of the latest attempt to connect."""
        # The *greeting* is the INFO message with which a server begins each connection, before the login.
        self.greeting: dict[str, Any] = {}
        self._logged_in = self._is_greeted = False
        self._latest_server: Srv | None = None

    @property
    def _transport(self) -> Transport | None:
        return self._socket

    @_transport.setter
    def _transport(self, _replacement: Transport | None) -> None:
        """Keep our socket. From version 2.17, nats-py would replace it with its own for each attempt to connect."""

    async def close(self) -> None:
        """Send what is pending and close, but do not wait long for a server that has stopped reading."""
        deadline = asyncio.get_running_loop().call_later(1, self._socket.close)
        try:
            with contextlib.suppress(Broken):  # The connection is gone either way.
                await super().close()
        finally:
            deadline.cancel()
            self._socket.close()

    async def request(self, *args: Any, **kwargs: Any) -> Msg:
        """Send a request, and return the response."""
        if self.is_reconnecting:
            # nats-py would refuse it too, but would keep a future for the response for good.
            raise errors.ConnectionReconnectingError
        with keeping_cancellation():
            return await super().request(*args, **kwargs)

    async def _connect_to_server(self, s: Srv) -> None:
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            # Python 3.11's `wait_for` can swallow a cancellation, and nats-py would then retry forever.
            raise asyncio.CancelledError
        self._socket.close()  # nats-py leaves the socket of a failed handshake open.
        self._latest_server = s
        self._is_greeted = False
        self.server = f"the NATS server {join_address(s.uri.hostname or '', s.uri.port or 0)}"
        await super()._connect_to_server(s)

    async def _process_connect_init(self) -> None:
        """Log in. After a reconnection, keep a lower payload limit until the server has named the account's limit."""
        before = self.max_payload
        try:
            await super()._process_connect_init()
        except (TimeoutError, errors.Error) as error:
            if self._is_greeted:
                raise
            raise errors.Error("no greeting; if it has `handshake_first: true`, make that `auto`") from error
        finally:
            if self._logged_in:
                self._max_payload = min(before, self.max_payload)
        self._logged_in = True

    async def _process_err(self, err_msg: str) -> None:
        """Report the server's error and reconnect.

        nats-py would close the connection permanently, for example when credentials expire.
        """
        error = errors.Error(err_msg.strip("'"))
        await self._report_error(error)
        # A permissions violation refuses only one operation, and the server keeps the connection open.
        if "permissions violation" not in err_msg:
            await self._process_op_err(error)

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:  # noqa: FBT001, FBT002
        if initial_connection:
            self._is_greeted = True
            try:
                await self._prepare_login(info)
            except ConfigError as error:
                raise Refused(error) from error
        elif (limit := info.get("max_payload", 0)) > 0:
            # The greeting has only the server's limit. That of the account or the user follows after the login.
            self._max_payload = limit
        if announced := info.get("connect_urls"):
            # Forget the server addresses that NATS no longer announces. nats-py never forgets any, so its list would
            # grow with every restart of a Kubernetes pod.
            pool = self._server_pool
            pool[:] = [
                s for s in pool if not s.discovered or s is self._latest_server or s.uri.netloc in announced
            ]
        await super()._process_info(info, initial_connection)

    async def _prepare_login(self, greeting: dict[str, Any]) -> None:
        """Check the server's greeting, then load the credentials.

        The credential files are read for every connection, because they may have been renewed.
        """
        settings = self._settings
        server = self._latest_server
        check_greeting(settings, self.server, (server and server.uri.hostname) or "", greeting)
        check_key(settings, self.server, greeting)
        self.greeting = greeting
        if self._needs_tls and not greeting.get("tls_required"):
            # nats-py uses TLS only if the server's greeting requires it, even for a tls:// URL. Edit the greeting to
            # force TLS.
            if not greeting.get("tls_available"):
                raise ConfigError("nats.servers", f"{self.server} offers no TLS. Give it a certificate")
            greeting["tls_required"] = True
        if greeting.get("tls_verify") and settings.cert_file is None:
            raise ConfigError(
                "nats.cert_file",
                f"{self.server} asks for a client certificate. Set this key to the certificate's path",
            )
        if greeting.get("tls_required"):
            self.options["tls"] = await asyncio.to_thread(tls_context, settings)
        if settings.credentials_file is not None:
            key = await asyncio.to_thread(UserKey, settings.credentials_file)
            jwt = key.jwt
            # The arguments of `connect` cannot do this: they fix the kind of credentials, and the public key, for good.
            self._signature_cb = key.sign
            self._public_nkey = key.public_key
            self._user_jwt_cb = None if jwt is None else lambda: jwt
            # A server with `no_auth_user` demands no credentials, and nats-py then sends the key only if this is set.
            self._auth_configured = True

    def _connect_command(self) -> bytes:
        """Name the key beside its JWT. A server without an operator ignores a JWT, and would see a guest."""
        return super()._connect_command().replace(b'"jwt":', f'"nkey":"{self._public_nkey}","jwt":'.encode())
