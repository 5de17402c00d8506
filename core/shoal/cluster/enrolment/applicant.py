"""The client side of enrolment, in which a node with a join token obtains its certificate.

The token contains the fingerprint of the cluster's certificate authority (CA). The enrolment server must present a
special CA signature that authorises its TLS key to enrol nodes. Ordinary members have no such signature, so they cannot
impersonate the server.
"""

# That signature is the *voucher*. TLS itself verifies nothing here, because a new node does not have the CA's
# certificate yet. So the token's secret is sent only after the voucher has been checked.
#
# An *invited* node uses the same exchange with the *inviter*, a running `shoal cluster invite`, which also makes it a
# member. The node repeats the exchange to report its *stage*: "asking", "starting" or "joined".

from __future__ import annotations

import asyncio
import hmac
import logging
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from shoal.base import timeouts
from shoal.base.address import split_address
from shoal.base.transports import abort
from shoal.cluster.enrolment.join_tokens import TEXT_CHARS_MAX, TokenText, read_token
from shoal.cluster.enrolment.messages import (
    ENROLMENT_VERSION,
    RETRYABLE,
    Denied,
    Enrolled,
    Join,
    Offer,
    Stage,
    Welcome,
    offered,
    receive,
    send,
)
from shoal.errors import ConfigError, EnrolmentRefused, Unreachable
from shoal.peers.addresses import machine_hosts
from shoal.peers.frames import FrameError
from shoal.peers.wrong_port import http_port_advice
from shoal.security.certificates import (
    CertificateError,
    Subject,
    check_issued,
    cluster_of,
    fingerprint,
    hosts_of,
    https_roots,
    key_hash_of,
    make_request,
    roots,
    subject_of,
    verify_statement,
)
from shoal.security.host_names import HOSTS_MAX, own_hosts
from shoal.security.https import check_https, make_https_key, public_key_of, without_key
from shoal.security.identity import (
    CERTIFICATE_FILE,
    ENROLMENT,
    joining_context,
    node_key,
    write_identity,
)
from shoal.security.served_files import HTTPS_FILE
from shoal.system.text_files import read_text

RETRY_S: Final = 5.0

_log: Final = logging.getLogger("shoal.enrolment")


class _Request(NamedTuple):
    """A node's request for a certificate. For a renewal, it also has the names and the HTTPS certificate so far."""

    node_id: str
    key_hash: bytes
    pem: bytes
    hosts_before: tuple[str, ...] = ()
    https_before: bytes = b""
    stage: Stage = ""
    former: str = ""


async def enrol(
    addresses: Sequence[str],
    token: str,
    directory: Path,
    node_id: str | None = None,
    *,
    renew: bool = False,
    timeout_s: float = timeouts.RESPONSE_MS / 1000,
) -> Subject:
    """Obtain this node's certificate, trying `addresses` in order, and store it in `directory`.

    The node id defaults to one derived from the node's key. If `renew` is true, the node gets a new key and replaces
    its certificate, keeping the host names. A retry after any failure uses the same key, so the token remains valid.

    Raises ConfigError if the token is malformed or the directory already has a certificate, EnrolmentRefused if the
    cluster refuses, Unreachable if no authenticated node of the cluster responds, and OSError.
    """
    text = read_token(token)
    request = await asyncio.to_thread(_request, directory, node_id, renew=renew)
    https_key = make_https_key()
    problems: list[str] = []
    refusal: EnrolmentRefused | None = None
    for address in addresses:
        try:
            async with asyncio.timeout(timeout_s):
                ca_pem, given = await _ask(address, text, request, public_key_of(https_key))
            _check_given(given.certificate, ca_pem, request)
            https_pem = _for_browsers(given, ca_pem, https_key, request)
        except EnrolmentRefused as error:
            # Only a final refusal is remembered. Temporary ones end as Unreachable, after which the caller may retry.
            refusal = refusal if error.reason == RETRYABLE else error
            problems.append(f"{address}: {error}")
        except (OSError, ValueError, TimeoutError) as error:
            advice = await http_port_advice(address) if isinstance(error, ssl.SSLError | FrameError) else ""
            problems.append(advice or f"{address}: {str(error) or 'no response in time'}")
        else:
            await asyncio.to_thread(write_identity, directory, ca_pem, given.certificate, https_pem)
            return subject_of(given.certificate)
    if refusal is not None:
        raise EnrolmentRefused("; ".join(problems), reason=refusal.reason)
    raise Unreachable("this node could not be enrolled; " + ("; ".join(problems) or "no address was given"))


async def ask_inviter(
    address: str, text: TokenText, directory: Path, node_id: str, stage: Stage, former: str
) -> Welcome:
    """Tell the inviter at `address` which `stage` this invited node has reached, and return the inviter's answer.

    The node identifies itself by the key in `directory`. At the stage `asking`, its certificate is stored there too.
    `former` is NODE@CLUSTER of the data that the node would give up.
    Raises EnrolmentRefused, Unreachable, OSError.
    """
    key_pem = await asyncio.to_thread(node_key, directory)
    hosts = (*own_hosts(node_id), *await asyncio.to_thread(machine_hosts))
    https_key = make_https_key()
    try:
        pem = make_request(node_id, key_pem, tuple(dict.fromkeys(hosts))[:HOSTS_MAX])
        request = _Request(node_id, key_hash_of(key_pem), pem, stage=stage, former=former)
        async with asyncio.timeout(timeouts.RESPONSE_MS / 1000):
            ca_pem, given = await _ask(address, text, request, public_key_of(https_key))
        _check_given(given.certificate, ca_pem, request)
        https_pem = _for_browsers(given, ca_pem, https_key, request) if stage == "asking" else b""
    except (OSError, ValueError) as error:
        raise Unreachable(f"{address}: {str(error) or 'no response in time'}") from error
    if given.welcome is None:
        raise EnrolmentRefused("this is a join token, which admits nobody", reason="malformed")
    if stage == "asking":
        await asyncio.to_thread(write_identity, directory, ca_pem, given.certificate, https_pem)
    return given.welcome


async def enrol_at_first_start(
    directory: Path,
    token_file: Path,
    addresses: Sequence[str],
    node_id: str | None,
    *,
    stop: asyncio.Event,
    retry_s: float = RETRY_S,
) -> None:
    """Enrol this node unless it has a certificate, and then delete the token file.

    Retries until enrolment succeeds or `stop` is set. Raises ConfigError, EnrolmentRefused, OSError.
    """
    if not await asyncio.to_thread((directory / CERTIFICATE_FILE).exists):
        token = await asyncio.to_thread(_read_token_file, token_file)
        if not addresses:
            raise ConfigError(
                "seeds", "specify the HOST:PORT of a node that can issue this node's certificate"
            )
        while not await _try_enrol(addresses, token, directory, node_id):
            # The timeout leads to the next attempt. A stop returns at once, and keeps the token for the next start.
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), retry_s)
                return
    try:
        await asyncio.to_thread(partial(token_file.unlink, missing_ok=True))
    except OSError as error:
        _log.warning("the join token was used, but its file cannot be erased: %s", error)


async def _try_enrol(addresses: Sequence[str], token: str, directory: Path, node_id: str | None) -> bool:
    """Try to enrol once. Returns False if the attempt failed and can be retried."""
    try:
        subject = await enrol(addresses, token, directory, node_id)
    except Unreachable as error:
        _log.warning("%s; trying again", error)
        return False
    _log.info("enrolled as %s of cluster %s", subject.node_id, subject.cluster_id)
    return True


def _request(directory: Path, node_id: str | None, *, renew: bool) -> _Request:
    certificate = directory / CERTIFICATE_FILE
    if certificate.exists():
        if not renew:
            raise ConfigError(
                "tls_dir",
                f"{directory} already contains a certificate: pass --renew, or specify another directory",
            )
        node_id = node_id or _named(certificate)
    try:
        key_pem = node_key(directory, renew=renew)
        key_hash = key_hash_of(key_pem)
        name = node_id or f"board-{key_hash.hex()[:12]}"
        before, https_before = _certified(directory, name)
        # Addresses come last in `before`, so the limit drops those that DHCP once gave the board.
        hosts = tuple(dict.fromkeys((*own_hosts(name), *machine_hosts(), *before)))[:HOSTS_MAX]
        return _Request(name, key_hash, make_request(name, key_pem, hosts), before, https_before)
    except CertificateError as error:
        raise ConfigError("tls_dir", f"{directory}: {error}") from error


def _certified(directory: Path, node_id: str) -> tuple[tuple[str, ...], bytes]:
    """Return the names in the present certificate of `node_id`, and its certificate for browsers or b""."""
    certificate = directory / CERTIFICATE_FILE
    https = b""
    if not certificate.exists() or _named(certificate) != node_id:
        return (), b""
    with suppress(FileNotFoundError, ValueError):  # a renewal also replaces a damaged file
        https = without_key((directory / HTTPS_FILE).read_bytes())
    return hosts_of(certificate.read_bytes()), https


def _named(certificate: Path) -> str | None:
    with suppress(CertificateError):
        return subject_of(certificate.read_bytes()).node_id
    return None


async def _ask(address: str, text: TokenText, request: _Request, https_key: bytes) -> tuple[bytes, Enrolled]:
    """Enrol with one server, and return all CA certificates and what was issued to this node.

    Raises EnrolmentRefused, OSError, ValueError.
    """
    host, port = split_address(address)
    async with asyncio.timeout(timeouts.LONG.connect_ms / 1000):
        reader, writer = await asyncio.open_connection(host, port, ssl=joining_context(), server_hostname="")
    try:
        tls = writer.get_extra_info("ssl_object")
        if tls.selected_alpn_protocol() != ENROLMENT:
            raise FrameError("the server does not speak the enrolment protocol")
        offer: Offer = await receive(reader, Offer)
        _check_offer(offer, text.fingerprint, tls.getpeercert(binary_form=True))
        send(
            writer,
            Join(
                text.secret,
                request.node_id,
                request.pem,
                https_key,
                request.https_before,
                request.stage,
                request.former,
            ),
        )
        response = await receive(reader, Enrolled | Denied)
    finally:
        abort(writer.transport)
    if isinstance(response, Denied):
        raise EnrolmentRefused(_printable(response.detail), reason=_printable(response.reason))
    for_https = https_roots(response.https_ca_pem) if response.https_ca_pem else ()
    return b"".join((offer.ca_pem, *for_https)), response


def _check_offer(offer: Offer, pinned: bytes, tls_certificate: bytes) -> None:
    """Raise CertificateError unless the authority named in the join token signed the server's TLS key."""
    if offer.version != ENROLMENT_VERSION:
        raise CertificateError(
            f"the server uses enrolment version {offer.version}: update whichever node is older"
        )
    root = next(
        (each for each in roots(offer.ca_pem) if hmac.compare_digest(fingerprint(each), pinned)), None
    )
    if root is None:
        raise CertificateError("the server does not belong to the token's cluster; nothing was sent to it")
    verify_statement(root, offered(subject_of(tls_certificate).key_hash, offer.ca_pem), offer.voucher)


def _check_given(certificate: bytes, ca_pem: bytes, request: _Request) -> None:
    """Raise CertificateError if the issued certificate does not match `request` or was not signed by the authority."""
    check_issued(certificate, ca_pem)
    if subject_of(certificate) != Subject(cluster_of(ca_pem), request.node_id, request.key_hash):
        raise CertificateError("the server issued a certificate for another node or key")


def _for_browsers(given: Enrolled, ca_pem: bytes, https_key: bytes, request: _Request) -> bytes:
    """Return the certificate for browsers and its key, or b"" if there is none to use. Raises CertificateError."""
    if not given.https_certificate:
        if https_roots(ca_pem):
            _log.warning(
                "the enrolling server issued no certificate for browsers: update it, give it https-ca-key.pem, and "
                "then run `shoal ca enrol --renew` here"
            )
        return b""
    check_https(given.https_certificate, ca_pem, https_key)
    # The signer leaves unapproved public names out of the certificate for browsers. A node that has had none so far
    # does without it, rather than lose a name under which its clients may already reach it.
    left_out = set(hosts_of(given.certificate)) - set(hosts_of(given.https_certificate))
    if not request.https_before and (in_use := left_out.intersection(request.hosts_before)):
        _log.warning(
            "this node gets no certificate for browsers, because it would lack the name %s, which clients may use; "
            "for one with that name: shoal ca issue --browsers",
            ", ".join(sorted(in_use)),
        )
        return b""
    if left_out:
        _log.warning(
            "HTTPS clients cannot use the name %s, because a join token is not valid for public names; to add it: "
            "shoal ca issue --host",
            ", ".join(sorted(left_out)),
        )
    return given.https_certificate + https_key


def _read_token_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            # Read no more than the longest token and a line ending.
            return read_text(file.read(TEXT_CHARS_MAX + 2))
    except OSError as error:
        raise ConfigError("join_token_file", f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError("join_token_file", f"{path}: {error}") from error


def _printable(text: str) -> str:
    return "".join(char for char in text if char.isprintable())[:500]
