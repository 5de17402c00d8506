"""Restores backups in place of a node's data, so that the node keeps its names and secrets. All calls block.

Backups hold no secrets, so a replacement has two stages:

1. `Replacement(...)` restores the backups into a new directory.
2. `complete` adds the secrets, once the *former* node, which is being replaced, has stopped. It prefers that node's own
   secrets to the *carried* ones, which come from the encrypted (*sealed*) files beside the backups.

The caller then puts the new directory in place, for which `copy_kept_files` and `exchange` are provided.

A restore must not bring back a revoked token. A carried token is therefore added only if this node has never had the
tokens of that history, and if every node that is known to have taken them over still has it.
"""

# Every restore begins a new history, and each history has its own folder of backups and sealed secrets. Suppose that
# node B was restored from A's folder, and thereby *took over* A's tokens. The `histories` in B's secrets are then
# (A, B), with its own last. If B revokes a token, A's folder still has it. So another restore of A's folder reads B's
# secrets too, and leaves that token out.

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from shoal.base.portable.files import NO_FOLLOW, open_file
from shoal.config import Config
from shoal.errors import InvalidRequest
from shoal.firmware.device import LeftOutToken, Restored
from shoal.model.machine.token_levels import listed
from shoal.node.backups.restore import changing, restore
from shoal.node.backups.sealed import Sealed
from shoal.node.backups.secret_rows import read_documents, write_documents
from shoal.node.backups.secrets import Documents, Secrets, missing_secrets, with_secrets
from shoal.node.backups.token_histories import note_histories
from shoal.security.own_authority import adopt_authority
from shoal.security.token_rules import without_those_of_boards
from shoal.security.tokens import Token, TokenFile
from shoal.storage.backups.protection import needs_token
from shoal.storage.backups.selection import open_files
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import layout_of
from shoal.storage.journal.segment import Identity
from shoal.storage.tables.former_histories import Histories, former_histories, merged, with_former_histories
from shoal.system.durable import write_durably
from shoal.system.node_files import KEPT_FILES
from shoal.system.ownership import make_directory_like

_NO_TOKENS: Final = "access tokens that only the backup's node had: create them with `shoal tokens create`"
_NO_AUTHORITY: Final = (
    "HTTPS in the clients of the backup's node: give them https:// URLs and this node's https-ca.pem, or see "
    "`shoal manual operate/service`"
)
_OF_BOARD: Final = (
    "its name marks it as a board's or a command's own, and those make new ones. If you made it, create another "
    "with `shoal tokens create`"
)
_REVOKED_HERE: Final = "this node has had the backup's tokens, and may have revoked it since"
_REVOKED_THERE: Final = "another node with this store's backups lacks it, and may have revoked it"
_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2
"""This and `_AT_FDCWD` are Linux's constants for renameat2(2)."""


def require_replaceable(config: Config, role: str) -> None:
    """Raise InvalidRequest unless the node is alone, and has all its data in one directory."""
    if role == "cache" or config.mode == "jetstream":
        raise InvalidRequest("this node's log is in JetStream: restore that with --nats")
    if role != "single":
        raise InvalidRequest(
            "this node is a member of a cluster of several nodes, which have its events too: see 'Replace a node' "
            "in `shoal manual operate/cluster`. If all are lost, restore onto a new single node, and add others to it"
        )
    if layout_of(config).other_directories:
        raise InvalidRequest(
            "a store of this node has its own directory: stop the node, move its data aside, and restore with "
            "--data-dir and --config"
        )


class Former(NamedTuple):
    """The node that is replaced: the documents of its stores, and its history and origins if they can be read."""

    histories: tuple[str, ...]
    stores: Mapping[str, Documents]
    origins: Mapping[str, int] | None = None
    store_histories: Histories | None = None


class Replacement:
    """Restores `files` into the new directory `to`, with the names of the `former` node. Raises as `restore` does."""

    def __init__(
        self,
        files: Sequence[Path],
        config: Config,
        former: Identity | None,
        to: Path,
        progress: Callable[[int], None],
    ) -> None:
        target = msgspec.structs.replace(config, data_dir=to, stores=())
        if former is not None:
            target = msgspec.structs.replace(target, node_id=former.node_id, cluster_id=former.cluster_id)
        make_directory_like(to, config.data_dir)
        backups, rounds = open_files(files, progress)
        self.needs_token = needs_token(backups, rounds)
        """Whether the node of the backup asked for a token."""
        self._layout = layout_of(target)
        self._without_authority = [_NO_AUTHORITY] if config.http.tls == "auto" else []
        # A history's *origins* are the histories from whose backups it was restored. Together they are its *lineage*.
        self._backup_history = backups[-1].head.history
        self._backup_lineage = {self._backup_history, *backups[-1].head.origins}
        self._node = restore(backups, target, Dependencies(), progress, rounds, is_replacement=True)

    def complete(
        self, former: Former, sealed: Sealed | None, tokens_dir: Path, own_input: str = ""
    ) -> Restored:
        """Add the secrets of the stopped `former` node and the `sealed` ones. Tokens go to `tokens_dir`.

        `own_input` names an input whose broker runs on this machine, and so knows the former node's MQTT session
        instead of the backup's. The caller sets `former_data` in the result.
        """
        # Passwords may come from all secrets that were opened. Tokens come only from `sealed.current`, which has the
        # secrets of the nodes that have taken over the chosen folder's tokens, newest first, and then that folder's
        # own.
        carried = sealed.newest_first if sealed else []
        # A file lists the histories whose tokens this node has had. This adds the former node's, and returns them all.
        token_histories = note_histories(tokens_dir, *former.histories)
        # The former node is *related* to the backup if their lineages overlap. Their device registries are then
        # versions of the same one, and the newest wins. Otherwise the registries are merged. The histories of the
        # tokens stand in only if damage hides the origins, because they can mislead: a restore without the key of the
        # secrets adds none, and an interrupted restore adds some although the data was never replaced.
        lineage = token_histories if former.origins is None else (*former.histories, *former.origins)
        is_related = not self._backup_lineage.isdisjoint(lineage)
        # This tells the owner which secrets could not be restored.
        set_again: list[str] = []
        with changing(self._layout, self._node, Dependencies()) as engine:
            level = engine.file_level
            # The folders in which the former node has archived since the backup belong to these stores too.
            if is_related:
                own = former_histories(engine.catalog.meta, is_replacement=True)
                engine.catalog.begin()
                engine.catalog.put_meta(
                    **with_former_histories(self._backup_history, merged(own, former.store_histories or {}))
                )
            for name, store in engine.stores.items():
                restored = read_documents(store.db.connection, sessions=True)
                former_documents = former.stores.get(name, {})
                sources = [each.stores[name] for each in carried if name in each.stores]
                changed = with_secrets(restored, former_documents, sources, own_input, is_related=is_related)
                write_documents(store.db, changed)
                set_again += missing_secrets(changed, "" if name == "main" else f" --store {name}")
        added: list[Token] = []
        left_out: list[LeftOutToken] = []
        if sealed and sealed.current:
            # The carried tokens are the node's *own* if it has had the tokens of the backup's history, or of a node
            # that took them over. It may then have revoked those that it lacks.
            is_own = not {self._backup_history, *(each.histories[-1] for each in sealed.current)}.isdisjoint(
                token_histories
            )
            # The node's own authority may have replaced a stolen one, so it stays. This precedes the tokens, after
            # which a repeated restore counts as the node's own.
            if not is_own:
                if authority := sealed.current[0].https_authority:
                    adopt_authority(tokens_dir, authority)
                else:
                    set_again += self._without_authority
            added, doubtful = _add_tokens(tokens_dir, sealed.current, is_own=is_own, is_related=is_related)
            set_again += (f"the token {each.id} {each.name}, unless you have revoked it" for each in doubtful)
            left_out = _left_out(tokens_dir, carried, _REVOKED_HERE if is_own else _REVOKED_THERE, level)
        elif self._backup_history not in token_histories:
            set_again[:0] = [_NO_TOKENS, *self._without_authority]
        node = self._node
        tokens = [listed(each, level) for each in added]
        return Restored(node.node_id, node.cluster_id, "", tokens, set_again, left_out)


def _add_tokens(
    directory: Path, carried: Sequence[Secrets], *, is_own: bool, is_related: bool
) -> tuple[list[Token], list[Token]]:
    """Return the tokens that were added, and those that were not because one of the nodes may have revoked them."""
    # Here `carried` is only `sealed.current`.
    file = TokenFile(directory)
    # A token file that has lost its content cannot be read, so it is replaced by a valid one without tokens.
    file.clear_if_wiped()
    present_ids = {each.id for each in file.tokens()}
    # Boards and commands make new tokens for themselves, so theirs are not restored.
    tokens = without_those_of_boards([*dict.fromkeys(token for each in carried for token in each.tokens)])
    lacking = [each for each in tokens if each.id not in present_ids]
    if is_own:
        # The node has had these tokens, so none is added. If it is unrelated to the backup, it can only have got them
        # from an interrupted restore, and so those that it has are reported as added.
        return [each for each in tokens if each.id in present_ids and not is_related], lacking
    if added := [token for token in lacking if all(token in each.tokens for each in carried)]:
        file.keep(*added)
    # Record that this node has now had these tokens, so that a later restore brings back none that it revokes. The
    # first secrets are the newest, and their histories include the chosen folder's.
    note_histories(directory, *carried[0].histories)
    return added, [each for each in lacking if each not in added]


def _left_out(directory: Path, carried: Sequence[Secrets], doubt: str, level: int) -> list[LeftOutToken]:
    """Return each carried token that the node lacks in the end, whichever rule has kept it out."""
    tokens = {token.id: token for each in reversed(carried) for token in each.tokens}
    of_users = without_those_of_boards([*tokens.values()])
    present_ids = {each.id for each in TokenFile(directory).tokens()}
    return [
        LeftOutToken(
            **msgspec.structs.asdict(listed(each, level)), reason=doubt if each in of_users else _OF_BOARD
        )
        for each in tokens.values()
        if each.id not in present_ids
    ]


def copy_kept_files(source: Path, target: Path) -> None:
    """Durably copy the `KEPT_FILES` of a stopped node. Raises OSError."""
    for name in KEPT_FILES:
        if (source / name).exists():
            # Root runs this in a directory of the node's user, whose links must not make it copy other files.
            with os.fdopen(open_file(source / name, os.O_RDONLY | NO_FOLLOW), "rb") as file:
                write_durably(target / name, file.read())


def exchange(first: Path, second: Path) -> None:
    """Exchange two names atomically. Between two renames, a node would start with an empty store. Raises OSError."""
    rename = ctypes.CDLL(None, use_errno=True).renameat2  # noqa: TID251 - only services and cards call this
    if rename(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(first), None, str(second))
