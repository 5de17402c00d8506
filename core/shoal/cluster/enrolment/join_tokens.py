"""One-time tokens with which a node requests its certificate.

A token contains the certificate authority's fingerprint, which authenticates the cluster, and a 128-bit secret, which
authenticates the node. Only the secret's SHA-256 is stored. A used token stays valid for the same node and key, so that
the node can retry after a lost response.

Boards have no reliable clock, so a token's lifetime counts down while the node that signs certificates is running. Each
minute is deducted in advance, so a restart never extends the lifetime. A trusted wall clock can also expire the token.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from shoal.errors import ConfigError, EnrolmentRefused, NotFound
from shoal.system.durable import locked, write_durably
from shoal.system.text_files import read_text

TOKENS_FILE: Final = "join-tokens.json"
TOKENS_MAX: Final = 64
LIFETIME_S: Final = 3600
LIFETIME_S_MAX: Final = 7 * 86_400
SECRET_BYTES: Final = 16
TEXT_CHARS_MAX: Final = 256

_PREFIX: Final = "shoaljoin-1-"
_FINGERPRINT_BYTES: Final = 32
_CHECK_BYTES: Final = 3
_FORMAT: Final = 1


class JoinToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A stored token. `node_id`, if set, restricts it to one node. The `used_` fields record who redeemed it."""

    id: str
    sha256: str
    node_id: str
    lifetime_s: int
    left_s: int
    created_us: int
    used_node_id: str = ""
    used_key_hash: str = ""

    def is_valid(self, wall_us: int | None) -> bool:
        """Return whether the token is still valid. `wall_us` is the current time, or None if the time is unknown."""
        return self.left_s > 0 and (
            wall_us is None or wall_us < self.created_us + self.lifetime_s * 1_000_000
        )


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    tokens: tuple[JoinToken, ...]


class TokenText(NamedTuple):
    """The decoded contents of a join token."""

    fingerprint: bytes
    secret: bytes

    def __repr__(self) -> str:
        """Leave out the secret, since this text may be logged."""
        return f"TokenText({self.fingerprint.hex()}, ***)"


def write_token(text: TokenText) -> str:
    """Encode a token as a single word of letters, digits, `-` and `_`."""
    content = text.fingerprint + text.secret
    return _PREFIX + base64.urlsafe_b64encode(content + _check(content)).decode()


def read_token(text: str) -> TokenText:
    """Decode the result of `write_token`. Raises ConfigError, whose message never contains the text."""
    text = text.strip()
    try:
        if len(text) > TEXT_CHARS_MAX or not text.startswith(_PREFIX):
            raise ValueError
        raw = base64.b64decode(text.removeprefix(_PREFIX).encode("ascii"), altchars=b"-_", validate=True)
    except ValueError:
        raise ConfigError(
            "token", "it is not a join token; use what `shoal ca join-tokens create` printed"
        ) from None
    content = raw[:-_CHECK_BYTES]
    check = raw[-_CHECK_BYTES:]
    if len(content) != _FINGERPRINT_BYTES + SECRET_BYTES or check != _check(content):
        raise ConfigError(
            "token", "it is truncated or mistyped; use what `shoal ca join-tokens create` printed"
        )
    return TokenText(content[:_FINGERPRINT_BYTES], content[_FINGERPRINT_BYTES:])


class JoinTokens:
    """The file `join-tokens.json` in a directory. Every call blocks, and raises ConfigError if the file is unusable."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / TOKENS_FILE

    def tokens(self) -> tuple[JoinToken, ...]:
        """All tokens, including used ones."""
        try:
            content = msgspec.json.decode(read_text(self.path.read_bytes()), type=_File)
        except FileNotFoundError:
            return ()
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            raise self._unusable(str(error)) from error
        if content.format != _FORMAT:
            raise self._unusable(f"it has format {content.format}, but this release reads format {_FORMAT}")
        return content.tokens

    def add(
        self,
        node_id: str = "",
        *,
        lifetime_s: int = LIFETIME_S,
        created_us: int,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> tuple[bytes, JoinToken]:
        """Create a token, and return its secret and its stored record. The secret itself is not stored.

        Raises ConfigError if too many tokens exist.
        """
        secret = random_bytes(SECRET_BYTES)
        digest = _digest(secret)
        made = JoinToken(digest[:12], digest, node_id, lifetime_s, lifetime_s, created_us)
        with self._changing() as tokens:
            if len(tokens) >= TOKENS_MAX:
                raise ConfigError(
                    "token",
                    f"there are too many join tokens ({len(tokens)}): revoke some, or let them expire",
                )
            tokens.append(made)
        return secret, made

    def revoke(self, token_id: str) -> JoinToken:
        """Remove a token. Raises NotFound."""
        with self._changing() as tokens:
            for token in tokens:
                if token.id == token_id:
                    tokens.remove(token)
                    return token
        raise NotFound(f"no join token has the id {token_id!r}", token=token_id)

    def age(self, seconds: int, wall_us: int | None) -> None:
        """Reduce each join token's remaining lifetime by `seconds`, and drop the expired tokens."""
        if not self.tokens():
            return  # avoid a write when there are no tokens
        with self._changing() as tokens:
            tokens[:] = [
                msgspec.structs.replace(token, left_s=token.left_s - seconds)
                for token in tokens
                if token.is_valid(wall_us)
            ]

    def find(self, secret: bytes, wall_us: int | None) -> JoinToken:
        """Return the unexpired token with this secret, comparing in constant time. Raises EnrolmentRefused."""
        digest = _digest(secret)
        found = None
        for token in self.tokens():
            if hmac.compare_digest(token.sha256, digest) and token.is_valid(wall_us):
                found = token
        if found is None:
            raise EnrolmentRefused(_UNKNOWN, reason="unknown-token")
        return found

    def redeem(self, secret: bytes, node_id: str, key_hash: bytes, wall_us: int | None) -> JoinToken:
        """Durably mark a token as used by this node and key. Raises EnrolmentRefused."""
        key = key_hash.hex()
        with self._changing() as tokens:
            token = self.find(secret, wall_us)
            if token.node_id not in {"", node_id}:
                raise EnrolmentRefused(_OTHER_NODE.format(token.node_id, node_id), reason="other-node")
            if token.used_key_hash and (token.used_node_id, token.used_key_hash) != (node_id, key):
                raise EnrolmentRefused(_USED.format(token.id, token.used_node_id), reason="used-token")
            used = msgspec.structs.replace(token, used_node_id=node_id, used_key_hash=key)
            tokens[tokens.index(token)] = used
        return used

    @contextmanager
    def _changing(self) -> Iterator[list[JoinToken]]:
        """Yield the tokens under an inter-process lock, and save any changes unless the block raises an exception."""
        try:
            with locked(self.path.parent):
                before = self.tokens()
                tokens = list(before)
                yield tokens
                if tuple(tokens) != before:
                    content = msgspec.json.encode(_File(_FORMAT, tuple(tokens)))
                    write_durably(self.path, msgspec.json.format(content, indent=2) + b"\n")
        except OSError as error:
            raise self._unusable(str(error)) from error

    def _unusable(self, detail: str) -> ConfigError:
        return ConfigError(TOKENS_FILE, f"{self.path} cannot be used, repair or remove it: {detail}")


_UNKNOWN: Final = (
    "the join token is not known here: it expired, was revoked, or was made elsewhere; "
    "make one with `shoal ca join-tokens create`"
)
_OTHER_NODE: Final = (
    "the join token is for node {!r}, not for {!r}: change the node id, or create a new token"
)
_USED: Final = (
    "join token {} was used by node {!r} with another key: make a new one with `shoal ca join-tokens create`"
)


def _digest(secret: bytes) -> str:
    return hashlib.sha256(secret).hexdigest()


def _check(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:_CHECK_BYTES]
