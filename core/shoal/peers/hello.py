"""The handshake and control messages between two nodes, and the validation of a hello."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from shoal.model.time.shared_time import TimeMessage
from shoal.peers.addresses import ADDRESSES_MAX
from shoal.security.certificates import Subject
from shoal.system.hardware import DIGEST_BYTES, SERIALS_MAX

PROTOCOL_VERSION: Final = 1
_TEXT_MAX: Final = 256
_INCARNATION_BYTES_MAX: Final = 64
_RUN_BYTES_MAX: Final = 16
STARTS_MAX: Final = 32
"""How many starts of a data directory are reported to peers."""
KNOWN_MAX: Final = 64
"""Addresses of other boards in a hello."""

STRANGER: Final = "stranger"
"""Why a node is refused that is not, or not with this incarnation, a member."""
OLD_KEY: Final = "old-key"
"""Why a member is refused whose key was replaced since."""
OLD_RELEASE: Final = "old-release"
"""Why a member is refused whose release does not understand the feature level in force."""

FORGOTTEN: Final = "forgotten"
"""Why a member is refused whose data is older than what it has confirmed."""
COPIED: Final = "copied"
"""Why a member is refused while another process with its identity is connected."""
MOVED: Final = "other-hardware"
"""Why a member is refused that runs on other hardware than before, until a person accepts that."""
SAME_NAME: Final = "same-name"
"""Why a node is refused that claims the name of the node it is connected to."""


class Hardware(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a node's machine by `digests` of its serial numbers (shoal.system.hardware). A container has none.

    `waits` means that the node was told that its hardware has changed, and `accepted` that an operator has
    confirmed the change. `accepts` holds the digests of another node, whose change an operator has just
    confirmed on this one.
    """

    digests: tuple[bytes, ...] = ()
    waits: bool = False
    accepted: bool = False
    accepts: tuple[bytes, ...] = ()


class ProcessInstance(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a node's process, because a cloned card has the same name, key and incarnation as the original.

    `run` holds random bytes drawn at each start, and `boot` counts the starts of the data directory. A node
    that lost acknowledged entries sets `forgot` until the cluster has made it a learner. `starts` lists the
    `boot` and `run` of recent starts. An earlier release sends none of this, so its `boot` is 0.
    """

    run: bytes = b""
    boot: int = 0
    forgot: bool = False
    starts: tuple[tuple[int, bytes], ...] = ()
    hardware: Hardware = Hardware()


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first message each way: the sender's identity, addresses and whether it is `empty`. New fields go last.

    `feature_level` is the latest that the release understands (shoal.model.machine.feature_levels). `known` are
    `HOST:PORT`s where other boards of the cluster may be reached: hints where to try. An earlier release neither says
    nor reads them.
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
    life: ProcessInstance = ProcessInstance()


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    """Tells the dialling node that it is trusted and that its messages are read from now on."""


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """Why the connection is closed: a code such as `stranger`, and a sentence for a person.

    `number` is the highest boot that is known of a node which has forgotten entries.
    """

    reason: str
    detail: str = ""
    number: int = 0


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="ping"):
    """Asks for a `Pong` with the same number."""

    number: int


class Pong(msgspec.Struct, frozen=True, array_like=True, tag="pong"):
    """Answers a `Ping`, with the time. An earlier release neither says nor reads that."""

    number: int
    time: TimeMessage | None = None


AnyWord: TypeAlias = Hello | Welcome | Refusal | Ping | Pong


class PeerSeen(msgspec.Struct, frozen=True):
    """A node authenticated by its certificate, with its hello, its key and the connection's `HOST:PORT`.

    `reached` is the address at which it answered this node, or empty if it never did. It may differ from the
    addresses that the node advertises.
    """

    hello: Hello
    key_hash: bytes
    address: str
    reached: str = ""

    @property
    def announced_addresses(self) -> tuple[str, ...]:
        """The addresses in its hello. Without any, that of the connection, though nobody may listen at that port."""
        return self.hello.addresses or (self.address,)

    @property
    def addresses_to_try(self) -> tuple[str, ...]:
        """Where to connect to it. The address where it has answered comes first: it works with published ports too."""
        return tuple(dict.fromkeys((*([self.reached] if self.reached else ()), *self.announced_addresses)))


def objection_to(hello: Hello, subject: Subject) -> Refusal | None:
    """What is wrong with the hello of a node whose certificate speaks of `subject`; None if nothing is."""
    if hello.version != PROTOCOL_VERSION:
        detail = f"it speaks version {hello.version} of the protocol, this node {PROTOCOL_VERSION}: update the older"
        return Refusal("version", detail)
    if (hello.cluster_id, hello.node_id) != (subject.cluster_id, subject.node_id):
        detail = f"it says to be another than its certificate, {subject.node_id} of {subject.cluster_id}"
        return Refusal("not-as-certified", detail)
    if not _sane(hello):
        return Refusal("malformed", "a field of its hello is over its limit")
    return None


def _sane(hello: Hello) -> bool:
    texts = (hello.url, *hello.addresses, *hello.known)
    return (
        0 < len(hello.incarnation) <= _INCARNATION_BYTES_MAX
        and len(hello.addresses) <= ADDRESSES_MAX
        and len(hello.known) <= KNOWN_MAX
        and all(len(text) <= _TEXT_MAX and text.isprintable() for text in texts)
        and 0 <= hello.feature_level < 2**31
        and all(len(run) <= _RUN_BYTES_MAX for run in (hello.life.run, *dict(hello.life.starts).values()))
        and len(hello.life.starts) <= STARTS_MAX
        and 0 <= hello.life.boot < 2**63
        and all(map(_are_digests, (hello.life.hardware.digests, hello.life.hardware.accepts)))
    )


def _are_digests(digests: tuple[bytes, ...]) -> bool:
    return len(digests) <= SERIALS_MAX and all(len(each) == DIGEST_BYTES for each in digests)
