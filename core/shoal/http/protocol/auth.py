"""Access control: bearer tokens, their roles, and the streams that they grant."""

from __future__ import annotations

import asyncio
import base64
import logging
import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, Protocol

import msgspec

from shoal.base.wildcard import compile_wildcard
from shoal.errors import ConfigError, Forbidden, InvalidRequest, ShoalError, Unauthorized, Unavailable
from shoal.http.protocol import local_users
from shoal.security.tokens import Role, Token, find, token_id

_log = logging.getLogger(__name__)

ACCESS: Final = "Shoal-Access"
"""The header of a forwarded request that says which streams the client may use."""
WATCH_S: Final = 1.0
"""How often the tokens of the requests in progress are checked."""
FRESH_S: Final = 0.25
"""How long the tokens are cached. A revoked token may be accepted for this long."""
NEW_S: Final = 0.02
"""An unknown token may have just been created, so it causes a reload if the cache is older than this."""


class Tokens(Protocol):
    """The source of tokens, such as the token file."""

    def tokens(self) -> Sequence[Token]:
        """Read all tokens."""

    def requires_token(self) -> bool:
        """Whether requests need a token. This stays true even after all tokens have been revoked."""


class Access:
    """The streams that a request may use: those that match one of `patterns`, or all streams if `patterns` is empty."""

    __slots__ = ("forwarded", "patterns", "token", "token_id")

    def __init__(
        self,
        patterns: tuple[str, ...] = (),
        token: Token | None = None,
        *,
        forwarded: bool = False,
        token_id: str = "",
    ) -> None:
        self.patterns = patterns
        self.token = token
        self.token_id = token_id if token is None else token.id
        """The id of the client's token, also in a forwarded request, or "" if there is none."""
        self.forwarded = forwarded
        """Whether another member forwarded the request. That member checked the token and watches for revocation."""

    def allows(self, stream_id: str) -> bool:
        """Whether the token grants this stream."""
        return not self.patterns or any(matches(stream_id) for matches in _predicates(self.patterns))

    def allows_subscription(self, kind: str, selector: object) -> bool:
        """Whether the token grants every stream from which such a subscription can deliver events."""
        return not self.patterns or (kind == "stream" and isinstance(selector, str) and self.allows(selector))

    def check(self, stream_id: str) -> None:
        """Raises Forbidden if the token does not grant this stream."""
        if self.patterns and not self.allows(stream_id):
            raise Forbidden(
                f"the token is for the streams {', '.join(self.patterns)}, not for {stream_id!r}",
                stream_id=stream_id,
            )

    def check_unlimited(self, what: str) -> None:
        """Raises Forbidden if the token is limited to some streams."""
        if self.patterns:
            raise Forbidden(
                f"{what} needs a token for all streams, but this token is limited to {', '.join(self.patterns)}"
            )

    def covers(self, pattern: str) -> bool:
        """Return True if the token is known to grant every stream that `pattern` matches."""
        return not self.patterns or any(_within(pattern, own) for own in self.patterns)

    def confine(self, pattern: str | None, parameter: str = "stream_pattern") -> str | None:
        """Return the stream pattern that limits a read of all streams to those that the token grants.

        If the client sent a `pattern` that the token covers, return it unchanged. If the token does not cover it, raise
        Forbidden. `parameter` is the name of the request parameter, for the error message.

        If the client sent no pattern, return the token's pattern that includes all its others. If there is no such
        pattern, return None, and the caller must pass `self.patterns` to the query. Filtering after the query would
        leak information about other streams through the page cursor.
        """
        if not self.patterns:
            return pattern
        if pattern is None:
            return next(
                (own for own in self.patterns if all(_within(each, own) for each in self.patterns)), None
            )
        if self.covers(pattern):
            return pattern
        raise Forbidden(
            f"the token is for the streams {', '.join(self.patterns)}: omit {parameter} to read all of them, or "
            "send one of these patterns or a narrower one"
        )

    def names_system(self, pattern: str | None) -> bool:
        """Return whether `pattern` selects system streams (`$...`).

        If `pattern` is None, return whether any stream pattern of the access token does.
        """
        return any(each.startswith("$") for each in (self.patterns if pattern is None else (pattern,)))

    def covering(self, prefix: str) -> str | None:
        """Return a token pattern that matches every stream id beginning with `prefix`, or None."""
        return next((own for own in self.patterns if _within(f"{prefix}*", own)), None)


EVERYTHING: Final = Access()


class Authenticator:
    """Decides which requests are allowed. Tokens are cached for `FRESH_S`, and reloaded only on demand.

    Until the first token is created, the node's own user and root may do everything, unless `needs_tokens` is set
    because other machines can reach the node. After the last token is revoked, every request is refused.
    """

    def __init__(
        self, tokens: Tokens, now_s: Callable[[], float] = time.monotonic, *, needs_tokens: bool = False
    ) -> None:
        self._source = tokens
        self._always_requires_token = needs_tokens
        self._now_s = now_s
        self._loaded_at = float("-inf")
        self._tokens: Sequence[Token] = ()
        self._requires_token = True
        self._own_users: frozenset[int] | None = frozenset()
        self._loaded = False
        self._loading: asyncio.Future[None] | None = None
        self._refusal: ShoalError | None = None
        self.why_unavailable: Callable[[], ShoalError | None] = lambda: None
        """A callback that returns an error until the node has received its cluster's access tokens, and then None.

        While it returns an error, all requests are refused with that error.
        """
        self.may_lack_token: Callable[[str], bool] = lambda _: False
        """Given a token's id, says whether the cluster may have that token, and this node has not received it yet."""
        self.revoked: Callable[[], Sequence[str]] = tuple
        """Returns the ids of the tokens that the cluster has revoked. They are refused whatever the file says."""

    async def allows_anyone(self) -> bool:
        """Whether the node has no tokens now. A request must still be authorised, which then checks its user."""
        if self.stale:
            await self.refresh()
        return self._refusal is None and not self._requires_token

    async def file_error(self) -> ConfigError | None:
        """Return why the tokens cannot be read, in which case nobody gets in."""
        if self.stale:
            await self.refresh()
            # Health checks and the node's start call this. If they cached that no token is needed, a request just after
            # the creation of the first token would still get in without one. So let the cache expire at once.
            if not self._requires_token:
                self._loaded_at = float("-inf")
        return self._refusal if isinstance(self._refusal, ConfigError) else None

    async def authorize(self, role: Role, authorization: str | None) -> Access:
        """Authorise a request as `authorize_cached` does, but reload the tokens if they may be out of date."""
        if self.stale:
            await self.refresh()
        try:
            return self.authorize_cached(role, authorization)
        except Unauthorized:
            if authorization is None:
                raise
        # The token is unknown, but may be new. Ask whether it may still arrive from the cluster, and only then reload.
        # In the opposite order, a token that arrives in between would be neither loaded nor expected, and get a 401.
        may_lack = self.may_lack_token(token_id(authorization.partition(" ")[2].strip()))
        if self._now_s() - self._loaded_at > NEW_S:
            await self.refresh()
        try:
            return self.authorize_cached(role, authorization)
        except Unauthorized as error:
            if not may_lack:
                raise
            # A client gives up after a 401, but tries another node after this error.
            raise Unavailable(
                "this node is catching up, and does not know the token yet: try again"
            ) from error

    def authorize_cached(self, role: Role, authorization: str | None) -> Access:
        """Return the streams that a request may use, according to the cached tokens.

        Raises Unauthorized or Forbidden. Raises ConfigError if the token file is invalid.
        """
        if self._refusal is not None:
            raise self._refusal
        if not self._requires_token:
            local_users.require_among(self._own_users)
            return EVERYTHING
        if not self._tokens:
            raise Unauthorized(
                "the node requires a token, but has none: create one on its machine with `shoal tokens create`"
            )
        scheme, _, text = (authorization or "").partition(" ")
        if scheme.lower() != "bearer" or not text.strip():
            raise Unauthorized("send a token: `Authorization: Bearer ...` (`shoal tokens create` makes one)")
        token = find(self._tokens, text.strip())
        if token is None:
            raise Unauthorized(
                "the token is not known here, or was revoked (`shoal tokens create` makes one)"
            )
        if not token.grants(role):
            raise Forbidden(f"this needs the role {role}, but the token has {token.role}")
        return Access(token.streams, token)

    @property
    def stale(self) -> bool:
        """Whether the token cache is unloaded or older than `FRESH_S`."""
        return not self._loaded or self._now_s() - self._loaded_at > FRESH_S

    async def refresh(self) -> None:
        """Reload the tokens. Concurrent callers share a single read."""
        if (obstacle := self.why_unavailable()) is not None:
            self._refusal = obstacle  # the next request will try again to reload the tokens
            return
        if self._loading is None:
            self._loading = asyncio.ensure_future(self._load())
        await asyncio.shield(self._loading)

    async def _load(self) -> None:
        began_at = self._now_s()
        try:
            tokens, requires_token, self._own_users = await asyncio.to_thread(self._read)
            revoked = set(self.revoked())
            self._tokens = [token for token in tokens if token.id not in revoked]
            self._requires_token = requires_token or self._always_requires_token
            self._refusal = None
        except ShoalError as error:
            if self._refusal is None:
                _log.error("%s; all requests are refused until this is corrected", error)
            self._refusal = error
        finally:
            self._loading = None
        self._loaded = True
        self._loaded_at = began_at

    def _read(self) -> tuple[Sequence[Token], bool, frozenset[int] | None]:
        """Return the access tokens, whether authentication is required, and who gets in if it is not.

        The first two values must be read in this order. If the very first token is created between the reads, this
        order refuses a request instead of wrongly allowing it.
        """
        return self._source.tokens(), self._source.requires_token(), local_users.own_users()

    def why_invalid(self, access: Access) -> ShoalError | None:
        """Return an error if the cached tokens no longer give `access`, and otherwise None.

        A request that another node forwarded stays valid, because that node checks the token for revocation.
        """
        if access.forwarded:
            return None
        if self._refusal is not None:
            return self._refusal
        if access.token is None:
            # The request may have a valid token, which nobody has looked at. A 401 would make its client give up.
            return Unavailable("the node now requires a token: try again") if self._requires_token else None
        is_known = any(token.id == access.token_id for token in self._tokens)
        return None if is_known else Unauthorized("the token was revoked during the request")


def _within(pattern: str, own: str) -> bool:
    """Return True if the token's stream pattern `own` is sure to match every stream that `pattern` matches.

    The check treats `pattern` as a stream id, and matches `own` against it. A `?` in `own` could then wrongly match a
    `*` in `pattern`. So if `own` has a `?` and `pattern` has a `*`, the two patterns must be equal.
    """
    if "?" in own and "*" in pattern:
        return pattern == own
    return compile_wildcard(own)(pattern)


@lru_cache(maxsize=64)
def _predicates(patterns: tuple[str, ...]) -> tuple[Callable[[str], bool], ...]:
    return tuple(compile_wildcard(pattern) for pattern in patterns)


class _ForwardedAccess(msgspec.Struct, frozen=True, array_like=True):
    patterns: tuple[str, ...]
    token_id: str


def encode_access(access: Access) -> str:
    """Encode the stream patterns and the token id of `access` as the value of the `Shoal-Access` header."""
    return base64.b64encode(msgspec.json.encode(_ForwardedAccess(access.patterns, access.token_id))).decode()


def decode_access(text: str) -> Access:
    """Decode the result of `encode_access`. Raises InvalidRequest."""
    try:
        sent = msgspec.json.decode(base64.b64decode(text, validate=True), type=_ForwardedAccess)
    except ValueError as error:
        raise InvalidRequest(
            f"the {ACCESS} header of a forwarded request is not valid", pointer=ACCESS
        ) from error
    return Access(sent.patterns, forwarded=True, token_id=sent.token_id)
