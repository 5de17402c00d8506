"""The handshake and control messages between two nodes, and the validation of a hello."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from shoal.model.time.shared_time import TimeMessage
from shoal.peers.addresses import ADDRESSES_MAX
from shoal.peers.fitness import Fitness
from shoal.security.certificates import Subject
from shoal.system.hardware import DIGEST_BYTES, SERIALS_MAX
from shoal.types import ARCHIVES_MAX

PROTOCOL_VERSION: Final = 1
_TEXT_MAX: Final = 256
_INCARNATION_BYTES_MAX: Final = 64
_RUN_BYTES_MAX: Final = 16
STARTS_MAX: Final = 32
"""The maximum number of recent starts of its own process that a node lists in its hello message."""
KNOWN_MAX: Final = 64
"""The maximum number of other nodes' addresses in a hello."""

NOT_A_MEMBER: Final = "stranger"
"""Refusal reason: the node is not a member, or its data directory is not the one that it joined with."""
NOT_KNOWN: Final = "not-known"
"""Refusal reason: the refusing node does not know the node as a member, but its own log may be outdated."""
OLD_KEY: Final = "old-key"
"""Refusal reason: the member's key has been replaced."""
OLD_RELEASE: Final = "old-release"
"""Refusal reason: the member's release does not support the feature level in force, or is too old."""

FORGOTTEN: Final = "forgotten"
"""Refusal reason: the member has lost log entries that it had already acknowledged."""
FORKED: Final = "forked"
"""Refusal reason: the two nodes have different committed entries."""
COPIED: Final = "copied"
"""Refusal reason: another process with the member's identity is connected."""
MOVED: Final = "other-hardware"
"""Refusal reason: the member's hardware has changed, and no operator has accepted the change yet."""
SAME_NAME: Final = "same-name"
"""Refusal reason: the node has the same name as the node that it connected to."""


class Hardware(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a node's machine (shoal.system.hardware).

    - `digests` are hashes of the machine's serial numbers. In a container there are none.
    - `waits` is true if the node has detected a change of its hardware.
    - `accepted` is true once an operator has confirmed that change.
    - `accepts` has the digests of a peer whose hardware change an operator has just confirmed through this node.
    """

    digests: tuple[bytes, ...] = ()
    waits: bool = False
    accepted: bool = False
    accepts: tuple[bytes, ...] = ()


class ProcessInstance(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a node's process, so that a node on a cloned SD card can be told from the original.

    - `run` is a random id, drawn at each start.
    - `boot` counts the starts on this data directory.
    - `forgot` is true if the node has lost acknowledged entries and has not been demoted to a learner yet.
    - `starts` lists (`boot`, `run`) for recent starts.
    """

    run: bytes = b""
    boot: int = 0
    forgot: bool = False
    starts: tuple[tuple[int, bytes], ...] = ()
    hardware: Hardware = Hardware()


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first message in each direction, with the sender's identity and addresses. Add new fields at the end.

    The defaults let a node decode the hello of any release, and so tell that peer why it is refused.

    - `empty` is true if the sender has no data yet.
    - `feature_level` is the latest level that the sender's release supports.
    - `known` lists `HOST:PORT` addresses of other nodes of the cluster.
    - `archives` lists the names of the archives in the sender's configuration.
    - `members` is an encoded shoal.cluster.announcement.Announcement.
    """

    version: int
    cluster_id: str
    node_id: str
    incarnation: bytes
    addresses: tuple[str, ...]
    url: str
    empty: bool
    feature_level: int
    known: tuple[str, ...] = ()
    process: ProcessInstance = ProcessInstance()
    archives: tuple[str, ...] = ()
    members: bytes = b""


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    """Tells the dialling node that the acceptor trusts it and will process its messages from now on."""


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """The reason for closing a connection: a code such as `stranger`, and a sentence for the operator.

    A node that was restored from an old copy of its data is refused with the code `forgotten`. In that case, `number`
    is the highest boot counter that the refusing node has seen from it.
    """

    reason: str
    detail: str = ""
    number: int = 0


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="ping"):
    """Asks for a `Pong` with the same number."""

    number: int


class Pong(msgspec.Struct, frozen=True, array_like=True, tag="pong"):
    """The response to a `Ping`, with the sender's time. `fitness` is None unless the sender offers to lead."""

    number: int
    time: TimeMessage | None = None
    fitness: Fitness | None = None


AnyControlMessage: TypeAlias = Hello | Welcome | Refusal | Ping | Pong


class PeerSeen(msgspec.Struct, frozen=True):
    """A peer that has been authenticated by its certificate.

    `hello` is the peer's handshake message, and `address` is the connection's `HOST:PORT`. `reached` is the address
    that this node dialled, which the peer may not advertise. It is empty if this node never dialled the peer.
    """

    hello: Hello
    key_hash: bytes
    address: str
    reached: str = ""

    @property
    def announced_addresses(self) -> tuple[str, ...]:
        """The addresses in the peer's hello.

        If the hello has none, the result is the connection's remote address, although the peer may not listen there.
        """
        return self.hello.addresses or (self.address,)

    @property
    def addresses_to_try(self) -> tuple[str, ...]:
        """The addresses at which to dial the peer.

        The address that worked last comes first, because port mapping can make the advertised addresses unreachable.
        """
        return tuple(dict.fromkeys((*([self.reached] if self.reached else ()), *self.announced_addresses)))


def objection_to(hello: Hello, subject: Subject) -> Refusal | None:
    """A refusal if the hello is invalid or does not match the certificate's `subject`, otherwise None."""
    if hello.version != PROTOCOL_VERSION:
        detail = f"protocol version {hello.version} does not match version {PROTOCOL_VERSION}: update the older node"
        return Refusal("version", detail)
    if (hello.cluster_id, hello.node_id) != (subject.cluster_id, subject.node_id):
        detail = f"the hello does not match the certificate, which is for {subject.node_id} of {subject.cluster_id}"
        return Refusal("not-as-certified", detail)
    if not _is_valid(hello):
        return Refusal("malformed", "a field of the hello message is over its limit")
    return None


def _is_valid(hello: Hello) -> bool:
    texts = (hello.url, *hello.addresses, *hello.known, *hello.archives)
    return (
        0 < len(hello.incarnation) <= _INCARNATION_BYTES_MAX
        and len(hello.addresses) <= ADDRESSES_MAX
        and len(hello.known) <= KNOWN_MAX
        and len(hello.archives) <= ARCHIVES_MAX
        and all(len(text) <= _TEXT_MAX and text.isprintable() for text in texts)
        and 0 <= hello.feature_level < 2**31
        and all(
            len(run) <= _RUN_BYTES_MAX for run in (hello.process.run, *dict(hello.process.starts).values())
        )
        and len(hello.process.starts) <= STARTS_MAX
        and 0 <= hello.process.boot < 2**63
        and all(map(_are_digests, (hello.process.hardware.digests, hello.process.hardware.accepts)))
    )


def _are_digests(digests: tuple[bytes, ...]) -> bool:
    return len(digests) <= SERIALS_MAX and all(len(each) == DIGEST_BYTES for each in digests)
