"""The line that the owner carries from `shoal cluster invite` to `shoal cluster join`."""

from __future__ import annotations

import base64
import hashlib
from typing import Annotated, Final

import msgspec

from shoal.accel.crypto import base64_decode_urlsafe
from shoal.errors import ConfigError
from shoal.peers.addresses import ADDRESSES_MAX

CHARS_MAX: Final = 2048
_PREFIX: Final = "shoalinvite-1-"
_CHECK_BYTES: Final = 4


class Invitation(msgspec.Struct, frozen=True, array_like=True):
    """The two parts of a join token, the new node's name, and where the inviter listens."""

    fingerprint: bytes
    secret: bytes
    node_id: str
    addresses: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=ADDRESSES_MAX)]

    @property
    def id(self) -> str:
        """A name that may be stored, because it does not reveal the secret."""
        return hashlib.sha256(self.secret).hexdigest()[:12]


def write_invitation(invitation: Invitation) -> str:
    """Encode an invitation as one word that needs no quotes in a shell."""
    content = msgspec.msgpack.encode(invitation)
    check = hashlib.sha256(content).digest()[:_CHECK_BYTES]
    return _PREFIX + base64.urlsafe_b64encode(content + check).decode().rstrip("=")


def read_invitation(text: str) -> Invitation:
    """Decode an invitation, also one that a terminal has wrapped. Raises ConfigError, which never quotes the text."""
    word = "".join(text[:CHARS_MAX].split())
    advice = "use the whole line that `shoal cluster invite NAME` printed"
    if not word.startswith(_PREFIX):
        raise ConfigError("INVITATION", f"this is not an invitation: {advice}")
    try:
        content = base64_decode_urlsafe(word.removeprefix(_PREFIX))[:-_CHECK_BYTES]
        found = msgspec.msgpack.decode(content, type=Invitation)
        if write_invitation(found) != word:
            raise ValueError
    except (ValueError, RecursionError, msgspec.MsgspecError):
        raise ConfigError("INVITATION", f"it is truncated or altered: {advice}") from None
    return found
