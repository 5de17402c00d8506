"""What the HTTP API shows of access tokens, which of them it may revoke, and which belong to a board."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from shoal.errors import InvalidRequest, NotFound
from shoal.security.tokens import Role, Token

SERVICE_AGENT: Final = "board agent"
"""The name of the token of a service's agent, until its node is a member of a cluster."""
_AGENT_NAMES: Final = (SERVICE_AGENT, "shoal up")
_AGENT_PREFIXES: Final = ("agent on ", "shoal up, ", "inviting ")
"""A service, a card, `shoal up` and an invitation make tokens for themselves. Only these names tell them apart."""


class ShownToken(msgspec.Struct, frozen=True):
    """An access token without its secret. Empty `streams` allow every stream.

    `created_by` is the id of the token that created it over the network.
    """

    id: str
    role: Role
    name: str
    streams: tuple[str, ...]
    created_us: int
    created_by: str | None


class TokenList(msgspec.Struct, frozen=True):
    """The tokens that a node accepts."""

    tokens: list[ShownToken]


class CreatedToken(ShownToken, frozen=True):
    """`token` is the secret, which is shown only once. The nodes in `waits_for` do not accept it yet."""

    token: str
    waits_for: tuple[str, ...]


class RevokedToken(ShownToken, frozen=True):
    """`made` lists the tokens that it created, which stay valid. The nodes in `waits_for` may still accept it."""

    made: list[ShownToken]
    waits_for: tuple[str, ...]


def shown(token: Token) -> ShownToken:
    """Return what may be shown of a token."""
    return ShownToken(
        token.id, token.role, token.name, token.streams, token.created_us, token.created_by or None
    )


def made_by(tokens: Sequence[Token], token_id: str) -> list[Token]:
    """Return the tokens that the token with this id has created."""
    return [token for token in tokens if token.created_by == token_id]


def revocable(tokens: Sequence[Token], token_id: str) -> Token:
    """Return the token with this id, unless its loss would lock the owner out. Raises NotFound, InvalidRequest."""
    token = next((each for each in tokens if each.id == token_id), None)
    if token is None:
        raise NotFound(f"no token has the id {token_id!r:.20}: see `shoal tokens list`", token=token_id[:12])
    # An agent's token does not count, because a program holds its secret, and not the owner.
    others = (each for each in tokens if each.id != token_id and not _is_of_agent(each))
    if _manages_tokens(token) and not any(map(_manages_tokens, others)):
        raise InvalidRequest(
            "the last admin token for all streams, not counting those of agents, cannot be revoked over the network: "
            "first create another with `shoal tokens create --role admin`",
            pointer="token_id",
        )
    return token


def _manages_tokens(token: Token) -> bool:
    return token.role == "admin" and not token.streams


def _is_of_agent(token: Token) -> bool:
    return _is_reserved(token.name)


def _is_reserved(name: str) -> bool:
    return name in _AGENT_NAMES or name.startswith(_AGENT_PREFIXES)


def check_name(name: str) -> None:
    """Raise InvalidRequest if a user's token of this name would be taken for one of shoal's own."""
    if _is_reserved(name):
        raise InvalidRequest(
            f"shoal would take a token named {name!r:.60} for one of its own, which it revokes by itself and leaves "
            "out of a restore: choose another name",
            pointer="name",
        )


def board_of(token: Token | ShownToken) -> str | None:
    """Return the node whose agent or program holds this token, if the token says so."""
    program, _, board = token.name.partition(" on ")
    # A card's own tokens have no time of creation, in any release. That tells them from a user's "app on my phone".
    return board if board and program in {"agent", "app"} and not token.created_us else None


def tied_to(board: str, token: Token) -> Token:
    """Mark the token of a service's agent as a card marks its own. Return any other token unchanged."""
    # A service makes this token before its node has a name. Once `board_of` recognises it, it is revoked when the board
    # is removed from the cluster.
    if token.name != SERVICE_AGENT or token.created_by:
        return token
    return msgspec.structs.replace(token, name=f"agent on {board}", created_us=0)


def of_former_members(tokens: Sequence[Token], members: Collection[str]) -> list[str]:
    """Return the ids of the tokens whose boards are not among the `members`."""
    return [each.id for each in tokens if (board := board_of(each)) and board not in members]


def without_those_of_boards(tokens: Sequence[Token]) -> list[Token]:
    """Leave out the tokens that boards made for their agents and programs. Their secrets are on the boards' cards."""
    # If there is an "agent on X", then "app on X" is taken for that board's program, even if it has a time of creation.
    programs = {each.name.replace("agent on ", "app on ", 1) for each in tokens if _is_of_agent(each)}
    return [each for each in tokens if not (_is_of_agent(each) or board_of(each) or each.name in programs)]
