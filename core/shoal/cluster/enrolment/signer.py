"""The server side of enrolment. It runs wherever the authority's key is: on a node or an operator's machine."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Protocol

import msgspec

from shoal.base.address import is_local_name
from shoal.base.clock import Clock
from shoal.base.futures import cancel_and_wait
from shoal.base.transports import abort
from shoal.cluster.enrolment.join_tokens import JoinToken, JoinTokens
from shoal.cluster.enrolment.messages import (
    ENROLMENT_VERSION,
    EXCHANGE_TIMEOUT_S,
    RETRYABLE,
    Denied,
    Enrolled,
    Join,
    Offer,
    Welcome,
    offered,
    receive,
    send,
)
from shoal.errors import ConfigError, EnrolmentRefused
from shoal.peers.frames import FrameError
from shoal.security.authority import CA_KEY_FILE, HTTPS_CA_KEY_FILE, Authorities, load_authority
from shoal.security.certificates import (
    CertificateError,
    hosts_of,
    https_roots,
    request_hosts,
    request_key_hash,
    roots,
    sign,
    sign_statement,
)
from shoal.security.https import is_trusted, sign_https

AGE_S: Final = 60
"""The interval, in seconds, at which the remaining lifetime of each join token is counted down."""
IN_FLIGHT_MAX: Final = 8
"""The limits on requests protect a small board's processor. The random secrets could not be guessed anyway."""
IN_FLIGHT_PER_HOST_MAX: Final = 2
FAILED_PER_HOST_MAX: Final = 5
"""After this many failures, a host is refused for the rest of the minute."""
HOSTS_MAX: Final = 1024
"""For how many hosts the failures are counted. Further hosts are refused for the rest of the minute."""
_BUFFER_BYTES: Final = 16 * 1024

_log: Final = logging.getLogger("shoal.enrolment")


def can_enrol(directory: Path) -> bool:
    """Whether a directory contains the authority's signing key. Blocks."""
    return (directory / CA_KEY_FILE).exists()


class Inviter(Protocol):
    """Adds an invited node to the cluster once it is enrolled. Its `tokens` replace the authority's join tokens."""

    tokens: JoinTokens

    def check(self, join: Join) -> None:
        """Raise EnrolmentRefused to refuse a node that knows the secret. The token then stays unused."""

    def welcome(self, join: Join, key_hash: bytes) -> Welcome:
        """Return the answer for the node that has redeemed the token."""


class Enroller:
    """Issues certificates to nodes that present a join token. Use it on the event loop only, and `close` it.

    `key_hash()` returns the hash of the server's current TLS key. `taken(node_id, key_hash)` returns whether a member
    with a different key already has that id. The authority and token files are reread for each applicant.
    """

    def __init__(
        self,
        directory: Path,
        key_hash: Callable[[], bytes],
        *,
        clock: Clock,
        taken: Callable[[str, bytes], bool] = lambda _node_id, _key_hash: False,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        timeout_s: float = EXCHANGE_TIMEOUT_S,
        inviter: Inviter | None = None,
    ) -> None:
        self._directory = directory
        self._tokens = JoinTokens(directory) if inviter is None else inviter.tokens
        self._inviter = inviter
        self._key_hash = key_hash
        self._taken = taken
        self._clock = clock
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._in_flight: Counter[str] = Counter()
        self._failed: Counter[str] = Counter()
        self._serving: set[asyncio.Task[None]] = set()
        self._ageing = asyncio.ensure_future(self._age())

    def protocol(self) -> asyncio.Protocol:
        """Create the handler for one established TLS connection."""
        reader = asyncio.StreamReader(limit=_BUFFER_BYTES)
        return asyncio.StreamReaderProtocol(reader, self._begin)

    async def close(self) -> None:
        """Cancel all enrolments in progress, and stop the task that expires join tokens."""
        await cancel_and_wait(self._ageing, *self._serving)

    # -- one node -------------------------------------------------------------------------------

    def _begin(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.ensure_future(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host = str((writer.get_extra_info("peername") or ("",))[0])
        if not self._admits(host):
            abort(writer.transport)
            return
        self._in_flight[host] += 1
        self._failed[host] += 1  # count the attempt as a failure until it succeeds
        try:
            async with asyncio.timeout(self._timeout_s):
                if await self._respond(reader, writer, host):
                    self._failed[host] -= 1
                await writer.drain()
        except (OSError, TimeoutError, FrameError) as error:
            _log.info("enrolment of %s failed: %s", host, str(error) or "timed out")
        finally:
            self._in_flight[host] -= 1
            if not self._in_flight[host]:
                del self._in_flight[host]
            writer.close()

    def _admits(self, host: str) -> bool:
        can_count_failures = host in self._failed or len(self._failed) < HOSTS_MAX
        return (
            can_count_failures
            and self._failed[host] < FAILED_PER_HOST_MAX
            and self._in_flight[host] < IN_FLIGHT_PER_HOST_MAX
            and self._in_flight.total() < IN_FLIGHT_MAX
        )

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> bool:
        """Run one exchange, and return whether a certificate was issued."""
        try:
            authorities = await asyncio.to_thread(load_authority, self._directory)
            send(writer, self._offer(authorities))
            join = await receive(reader, Join)
            token, enrolled = await self._enrol(authorities, join)
        except EnrolmentRefused as error:
            _log.warning("enrolment of %s failed: %s", host, error)
            send(writer, Denied(error.reason, str(error)))
            return False
        except ConfigError as error:
            _log.warning("enrolment is unavailable: %s", error)
            send(writer, Denied(RETRYABLE, "this node cannot enrol others now; see its log"))
            return False
        if self._inviter is not None:
            welcome = self._inviter.welcome(join, bytes.fromhex(token.used_key_hash))
            send(writer, msgspec.structs.replace(enrolled, welcome=welcome))
            return True
        send(writer, enrolled)
        _log.info(
            "%s was enrolled as %s with join token %s; next: shoal cluster add %s",
            host,
            join.node_id,
            token.id,
            join.node_id,
        )
        return True

    def _offer(self, authorities: Authorities) -> Offer:
        # The HTTPS authorities follow in `Enrolled`.
        ca_pem = b"".join(roots(authorities.ca_pem))
        # The authority vouches for this server's TLS key. The applicant's token names the authority, so the applicant
        # can rule out an impostor before it sends the token's secret.
        voucher = sign_statement(authorities.signing, offered(self._key_hash(), ca_pem))
        return Offer(ENROLMENT_VERSION, ca_pem, voucher)

    async def _enrol(self, authorities: Authorities, join: Join) -> tuple[JoinToken, Enrolled]:
        """Check the token first, then the request, and issue a certificate. Raises EnrolmentRefused, ConfigError."""
        wall_us = self._wall_us()
        token = await asyncio.to_thread(self._tokens.find, join.secret, wall_us)
        if self._inviter is not None:
            self._inviter.check(join)
        try:
            key_hash = await asyncio.to_thread(request_key_hash, join.request)
            # Only a token that was made for this very node id may take the id from a member with another key.
            if token.node_id != join.node_id and self._taken(join.node_id, key_hash):
                raise EnrolmentRefused(_TAKEN.format(join.node_id), reason="taken")
            return await asyncio.to_thread(partial(self._sign, authorities, join, token, key_hash, wall_us))
        except CertificateError as error:
            raise EnrolmentRefused(
                f"the signing request cannot be used: {error}", reason="malformed"
            ) from error

    def _sign(
        self, authorities: Authorities, join: Join, token: JoinToken, key_hash: bytes, wall_us: int | None
    ) -> tuple[JoinToken, Enrolled]:
        """Sign the certificate, then durably mark the token as used. A failure to sign leaves the token unused."""
        certificate = sign(authorities.signing, join.request, authorities.cluster_id, join.node_id)
        https_ca_pem = b"".join(https_roots(authorities.ca_pem))
        enrolled = Enrolled(certificate, _sign_for_browsers(authorities, join, token), https_ca_pem)
        return self._tokens.redeem(join.secret, join.node_id, key_hash, wall_us), enrolled

    # -- time ------------------------------------------------------------------------------------

    def _wall_us(self) -> int | None:
        wall = self._clock.wall()
        return None if wall.quality == "unknown" else wall.epoch_us

    async def _age(self) -> None:
        # A board may not know the date, so tokens expire by a countdown, and by the wall clock only if that is known.
        while True:
            try:
                await asyncio.to_thread(self._tokens.age, AGE_S, self._wall_us())
            except ConfigError as error:
                _log.warning("all join tokens are refused because their file cannot be updated: %s", error)
            self._failed.clear()
            await self._sleep(AGE_S)


def _sign_for_browsers(authorities: Authorities, join: Join, token: JoinToken) -> bytes:
    """Return the applicant's certificate for browsers, or b"" if it gets none. Raises CertificateError."""
    if not https_roots(authorities.ca_pem):
        return b""
    if authorities.https is None or not join.https_key:
        why = f"{HTTPS_CA_KEY_FILE} is missing here" if join.https_key else "it has sent no key for that"
        _log.warning(
            "%s gets no certificate for browsers, because %s; correct that, then: shoal ca enrol --renew",
            join.node_id,
            why,
        )
        return b""
    # A browser trusts this authority for every site, so a join token yields a public name only if the operator has
    # approved it: in the token, or in an earlier certificate.
    before = hosts_of(join.https_before) if is_trusted(join.https_before, authorities.ca_pem) else ()
    approved = {token.node_id, *before}
    hosts = [host for host in request_hosts(join.request) if host in approved or _is_local(host)]
    return sign_https(authorities.https, join.https_key, join.node_id, ("localhost", *hosts))


def _is_local(host: str) -> bool:
    """Return whether `host` is an address, or a name that public DNS does not have."""
    with suppress(ValueError):
        ip_address(host)
        return True
    return is_local_name(host)


_TAKEN: Final = (
    "node id {!r} belongs to a member with another key: choose another id, remove that member, "
    "or make a token for this specific node id"
)
