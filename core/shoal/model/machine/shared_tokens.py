"""The access tokens that all nodes of a cluster share, and the rules for merging them with a node's token file.

Each node authenticates callers from its own `tokens.json` alone, so access does not depend on a leader.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from shoal.model.machine.commands import ChangeTokens
from shoal.security.token_record import TokenRecord
from shoal.security.tokens import Shared, Token

TOKENS_BYTES_MAX: Final = 256 * 1024
"""The maximum total size of the shared tokens, enough for about a thousand. All nodes must use the same limit."""
REVOKED_MAX: Final = 2_048
"""The maximum number of revoked token ids that are kept. All nodes must use the same limit."""

encode_shared: Final = msgspec.msgpack.Encoder().encode


class SharedTokens(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The cluster's replicated access tokens, as of log entry `index` (0 if they have never changed).

    `revoked` lists the ids of revoked tokens, oldest first. The list stops a node that was offline from adding those
    tokens again.
    """

    index: int = 0
    tokens: tuple[Token, ...] = ()
    revoked: tuple[str, ...] = ()


_decode: Final = msgspec.msgpack.Decoder(SharedTokens).decode


def decode_shared(stored: bytes | None) -> SharedTokens:
    """Decode the cluster's stored access tokens. None decodes as no tokens. Raises ValueError."""
    return SharedTokens() if stored is None else _decode(stored)


def change(before: SharedTokens, command: ChangeTokens, index: int) -> SharedTokens:
    """Apply a change to the access tokens, from the log entry at `index`.

    A new token is ignored if it was already revoked, or if the token list would become too large.
    """
    revoked = dict.fromkeys((*before.revoked, *command.revoked))
    tokens = {token.id: token for token in before.tokens if token.id not in revoked}
    new = [token for token in command.made if token.id not in revoked and token.id not in tokens]
    tokens |= {token.id: token for token in fitting(tokens.values(), new)}
    return SharedTokens(index, tuple(tokens.values()), tuple(revoked)[-REVOKED_MAX:])


def fitting(tokens: Collection[Token], new: Sequence[Token]) -> list[Token]:
    """Return the longest prefix of `new` that can be added to `tokens` within `TOKENS_BYTES_MAX`."""
    size = sum(len(encode_shared(token)) for token in tokens)
    accepted = []
    for token in new:
        size += len(encode_shared(token))
        if size > TOKENS_BYTES_MAX:
            break
        accepted.append(token)
    return accepted


def merge(
    held: Sequence[Token] | None, before: TokenRecord, shared: SharedTokens, waits_for: tuple[str, ...] = ()
) -> Shared:
    """Merge the tokens in a node's token file (`held`) with the tokens that the cluster shares.

    `before` is the record of the previous merge. A token that has been removed from the file since then is revoked. If
    the whole file is missing, `held` is None. In that case only the ids in `before.unshared` are revoked, so that
    losing the file does not revoke every token.

    The cluster remembers a limited number of revoked ids. Once that list is full, a token that the cluster does not
    know may have been revoked long ago. Such a token is kept only if this node created it after the node started to
    share tokens.
    """
    # In a record, `seen` has the ids that were in the file, and `unshared` those whose creation or revocation the
    # cluster has not recorded yet. A revoked id stays in both until then, so that each merge finds it again. The
    # record's flag `shared` is false before the node's first merge. `waits_for`, the nodes whose files may be outdated,
    # is only passed on.
    here = {token.id for token in held or ()}
    known = {token.id for token in shared.tokens} | set(shared.revoked)
    # `revoked` and `made` are the changes on this node that have not reached the cluster yet.
    previous_ids = before.unshared if held is None else before.seen
    revoked = [each for each in previous_ids if each not in here and each not in shared.revoked]
    made = [token for token in held or () if token.id not in known]
    if len(shared.revoked) >= REVOKED_MAX:
        once_shared_ids = set(before.seen) - set(before.unshared)
        made = [token for token in made if before.shared and token.id not in once_shared_ids]
    tokens = [*(token for token in shared.tokens if token.id not in revoked), *made]
    record = TokenRecord(
        shared=True,
        index=shared.index,
        seen=(*(token.id for token in tokens), *revoked),
        unshared=(*(token.id for token in made), *revoked),
        waits_for=waits_for,
        incarnation=before.incarnation,
    )
    # A missing token file is not created as long as the cluster's tokens have never changed.
    return Shared(None if held is None and shared.index == 0 else tokens, record, made, revoked)
