"""Decides which settings, keys and tokens each card gets. docs/design/firmware.md gives the reasons.

A card gets two records: `Provisioning` with its settings, and `Credentials` with the keys and tokens that the board
imports at its next boot. The *inventory*, in the directory of keys, lists the cards made so far and the *founders*,
which are the boards that form the cluster at their first start.

A command calls `select`, and then one of these methods:

- `new_cards` gives blank cards their identities.
- `same_card` changes a card's settings, and keeps its identity.
- `new_credentials` replaces all keys and tokens of a single board.

Each validates the settings (`_checked`) before it creates any key. The command itself writes the records to the card,
and then calls `written` to update the inventory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.base.address import join_address
from shoal.config import load
from shoal.errors import ConfigError
from shoal.firmware.blocks import encode_record
from shoal.firmware.provisioning import Credentials, KeyFile, Provisioning, broker_host, store_settings
from shoal.security.backup_key import ensure_key
from shoal.security.host_names import own_hosts
from shoal.system.durable import locked
from shoal_host.cards.board_settings import HTTPS_FILES, given_files, given_store_settings, system_settings
from shoal_host.cards.cluster_keys import ClusterKeys, Inventory, InventoryEntry
from shoal_host.cards.contents import Sectors
from shoal_host.cards.settings_file import BoardTable, SettingsFile, as_config_error, suggestion
from shoal_host.cards.sudo import expand_home
from shoal_host.image.sources import card_layout


class BoardRecords(NamedTuple):
    """A card's provisioning record and credentials record, and the URL and CA file for connecting to its board."""

    provisioning: Provisioning
    credentials: Credentials
    url: str
    ca_file: Path | None

    def pieces(self) -> Sectors:
        """Return the encoded records, keyed by their offsets on the card, in the order in which to write them.

        The credentials come first, so that an interrupted write cannot leave a card that looks provisioned but has no
        keys.
        """
        blocks = card_layout().blocks
        records = ((blocks["credentials"], self.credentials), (blocks["provisioning"], self.provisioning))
        return {block.offset: encode_record(record, block) for block, record in records}


class Provisioner:
    """Builds the settings and credentials for each SD card that one command writes.

    Methods may raise ConfigError and OSError.
    """

    def __init__(self, file: SettingsFile, base: Path, keys_dir: Path) -> None:
        self.keys = ClusterKeys(keys_dir, file.cluster)
        self._file = file
        # Relative paths in the provisioning file start from this directory.
        self._base = base
        inventory = self.keys.inventory()
        self._founders = inventory.founders
        self._made = inventory.cards
        """The cards that earlier commands have written for this cluster, by node id."""
        self._starts_over = False
        """Whether the cards begin a new cluster, so that the next call of `written` drops the earlier inventory."""

    def select(self, node_ids: Sequence[str], count: int) -> list[BoardTable]:
        """Return the settings of `count` boards.

        The boards are those in `node_ids`. If it is empty, they are those in the provisioning file. If the file lists
        none, names are generated.
        """
        listed = {board.node_id: board for board in self._file.board}
        names = list(node_ids or listed) or [
            f"{self.keys.cluster_id}-{number + 1}" for number in range(count)
        ]
        if not len(names) == len(set(names)) == count:
            raise ConfigError(
                "--node-id",
                f"the boards are {', '.join(names)}, but the number of cards is {count}: name one board per card",
            )
        for name in names:
            if listed and name not in listed:
                raise ConfigError(
                    "--node-id", f"the file has no [[board]] {name}, {suggestion(name, listed, 'add one')}"
                )
        return [listed.get(name, BoardTable(name)) for name in names]

    def new_cards(self, boards: Sequence[BoardTable]) -> list[BoardRecords]:
        """Return the records to write to blank SD cards for `boards`.

        If `boards` includes every board that already has a card, the new cards start a new cluster. Otherwise they
        belong to the existing cluster.
        """
        if {board.node_id for board in boards} >= {*self._founders, *self._made}:
            everybody = self._file.board or boards
            # A lone board with seeds joins a cluster that was set up elsewhere, so it is no founder.
            joins = len(everybody) == 1 and "seeds" in given_store_settings(self._file, boards[0])
            self._founders = tuple(
                each.node_id for each in everybody if not joins and not each.join_token_file
            )
            self._made = {}
            self._starts_over = True
        # Only a founder's first card bootstraps the cluster. Any other gets `bootstrap_expect` 0, and so joins it.
        founding = set(self._founders).difference(self._made)
        checked = [
            self._checked(board, len(self._founders) if board.node_id in founding else 0) for board in boards
        ]
        return [self._with_keys(board, records) for board, records in zip(boards, checked, strict=True)]

    def same_card(
        self, board: BoardTable, previous: Provisioning | None, pending: Credentials
    ) -> BoardRecords:
        """Return new settings and credentials for an already provisioned SD card, keeping the board's identity.

        `pending` contains the credentials that are on the card, but that the board has not imported yet.
        """
        inventory_entry = self._made.get(board.node_id)
        old_settings = previous.shoald if previous else {}
        if (
            inventory_entry is None
            or old_settings.get("cluster_id", self.keys.cluster_id) != self.keys.cluster_id
        ):
            raise ConfigError(
                "--ca-dir",
                f"{board.node_id} was not made with {self.keys.directory}: "
                "pass the directory of keys that this board was provisioned with, "
                "or --new-credentials if that is lost",
            )
        # HTTPS can be turned off only before the first boot, while the keys still wait on the card.
        if inventory_entry.https and not self._file.https and "key.pem" not in pending.files:
            raise ConfigError(
                "https",
                "the board has stored its certificate, and will keep using it: remove the https setting",
            )
        records = self._checked(board, old_settings.get("bootstrap_expect", 0))
        # Keep the mark of an earlier `new_credentials`, on which the board may not have acted yet.
        if previous is not None:
            records = records._replace(
                provisioning=replace(records.provisioning, new_owner=previous.new_owner)
            )
        given_keys = records.credentials.files
        files = {name: text for name, text in pending.files.items() if name not in HTTPS_FILES}
        # A join token works only once, so the card gets it only if it is a new one.
        if "join-token" in given_keys and _join_token_hash(records) != inventory_entry.join_token_sha256:
            files["join-token"] = given_keys["join-token"]
        with locked(self.keys.directory), as_config_error(board.node_id):
            records = records._replace(
                credentials=Credentials(
                    files | self._https(board, records), pending.tokens, ensure_key(self.keys.backup_key_file)
                )
            )
            # This raises if a record does not fit into its block, before anything is written to the card.
            records.pieces()
        return records

    def new_credentials(
        self, board: BoardTable, previous: Provisioning | None, *, keeps_settings: bool
    ) -> BoardRecords:
        """Return records that replace all keys and tokens of a single board.

        With `keeps_settings`, the card's settings stay, since the provisioning file may have been lost with the keys.
        """
        old_settings = previous.shoald if previous else {}
        if old_settings.get("bootstrap_expect", 1) != 1 or board.join_token_file:
            raise ConfigError(
                "--new-credentials",
                f"{board.node_id} is one of several boards, and new keys would cut it off from the others: "
                "see 'Lost keys' in `shoal manual operate/cards`",
            )
        if board.tls_dir or board.https_dir:
            raise ConfigError(
                "--new-credentials", "it makes new keys: remove tls_dir and https_dir from the file"
            )
        if self.keys.has_secrets():
            raise ConfigError(
                "--ca-dir",
                f"{self.keys.directory} already has keys, of which others may have a copy: name a new directory",
            )
        self.keys.cluster_id = str(old_settings.get("cluster_id", self.keys.cluster_id))
        self._founders = (board.node_id,)
        if previous and keeps_settings:
            # `_checked` gives every card with HTTPS the setting `advertise`, so that setting is taken as the sign of
            # HTTPS.
            self._file = replace(self._file, https="advertise" in old_settings)
            records = self._with_settings(self._checked(board, 1), previous)
        else:
            records = self._checked(board, 1)
        records = self._with_keys(board, records)
        # Drop the SSH keys that the card had. They are compared without their comments, by the Base64 part, which
        # begins with AAAA.
        old_ssh_keys = {
            word
            for key in (previous.ssh_keys if previous else ())
            for word in key.split()
            if word.startswith("AAAA")
        }
        ssh_keys = tuple(key for key in records.provisioning.ssh_keys if old_ssh_keys.isdisjoint(key.split()))
        # `new_owner` is the id of the new admin token. It tells the board that these credentials replace its own.
        return records._replace(
            provisioning=replace(
                records.provisioning, ssh_keys=ssh_keys, new_owner=records.credentials.tokens[0].id
            )
        )

    def _with_settings(self, records: BoardRecords, previous: Provisioning) -> BoardRecords:
        """Return `records` with the card's settings, except for those that options can give."""
        given = records.provisioning
        return records._replace(
            provisioning=replace(
                previous,
                ssh_keys=given.ssh_keys,
                time_zone=previous.time_zone
                if self._file.time_zone == SettingsFile().time_zone
                else given.time_zone,
            ),
            url=_url(previous.shoald, broker_host(previous), https=self._file.https),
        )

    def written(self, records: BoardRecords) -> None:
        """Record in the inventory that a card has been written."""
        name = records.provisioning.node_id
        earlier = self._made[name].join_token_sha256 if name in self._made else ""
        card = InventoryEntry(self._file.https, _join_token_hash(records) or earlier, records.url)
        self.keys.update_inventory(Inventory(self._founders, {name: card}), forget_others=self._starts_over)
        self._starts_over = False

    def cluster_urls(self) -> list[str]:
        """Return the URLs of all boards that have a card, or that a new cluster waits for."""
        inventory = self.keys.inventory()
        listed = {board.node_id: board for board in self._file.board}
        urls = []
        for name in dict.fromkeys((*inventory.founders, *inventory.cards)):
            card = inventory.cards.get(name, InventoryEntry(self._file.https, ""))
            urls.append(card.url or self._url_of(listed.get(name, BoardTable(name)), https=card.https))
        return urls

    def _url_of(self, board: BoardTable, *, https: bool) -> str:
        return _url(given_store_settings(self._file, board), (*_hosts(board), board.node_id)[0], https=https)

    def _checked(self, board: BoardTable, bootstrap_expect: object) -> BoardRecords:
        """Validate a board's settings without creating anything.

        The result contains only the credentials that the user supplied, and no generated ones.
        """
        if board.https_dir and not self._file.https:
            raise ConfigError("https_dir", "remove either this line or https = false")
        system = system_settings(self._file, board, self._base)
        files = given_files(board, self.keys.cluster_id, self._base)
        given = given_store_settings(self._file, board)
        shoald: dict[str, Any] = {
            "mode": "cluster",
            "cluster_id": self.keys.cluster_id,
            "bootstrap_expect": bootstrap_expect,
        }
        if board.join_token_file and not (given.get("seeds") and self._file.cluster):
            raise ConfigError(
                "join_token_file", "also set `cluster`, and set `seeds` to the address of `shoal ca serve`"
            )
        if not self._has_secret(board):
            shoald["discovery.methods"] = ["static"]
        shoald |= given
        # Build the settings as the board will, only to validate them. The directories are therefore stand-ins, and the
        # discovery secret, which is made later, is assumed to exist.
        settings = store_settings(
            replace(system, shoald=shoald), Path("/data"), Path("/keys"), {*files, "discovery-secret"}
        )
        # This raises ConfigError for settings that the node would refuse.
        load(settings, {}, None)
        url = self._url_of(board, https=self._file.https)
        # With HTTPS, advertise the board's configured address. By default a node would advertise its DHCP address,
        # which the certificate does not cover.
        if self._file.https:
            shoald.setdefault("advertise", url.removeprefix("https://"))
        with as_config_error(board.node_id):  # decode the record as the board will, to validate it
            record = msgspec.json.decode(
                msgspec.json.encode(replace(system, shoald=shoald)), type=Provisioning
            )
        ca_file = (
            self._base / expand_home(board.https_dir) / "ca.pem"
            if board.https_dir
            else self.keys.https_ca_file
        )
        return BoardRecords(record, Credentials(files), url, ca_file if self._file.https else None)

    def _has_secret(self, board: BoardTable) -> bool:
        """Return whether the board's card should contain the secret that signs discovery announcements.

        If the board joins a cluster that was set up elsewhere, no secret is generated for it. That cluster already has
        its own secret.
        """
        return self.keys.secret_file.exists() or not (
            board.join_token_file or (board.tls_dir and self._file.seeds)
        )

    def _with_keys(self, board: BoardTable, records: BoardRecords) -> BoardRecords:
        self.keys.create_directory()
        with locked(self.keys.directory), as_config_error(board.node_id):
            files = records.credentials.files | self._https(board, records)
            if not board.tls_dir and not board.join_token_file:
                files |= self.keys.identity(board.node_id)
            if self._has_secret(board):
                files["discovery-secret"] = self.keys.discovery_secret()
            # Only the boards that bootstrap the cluster get the admin token. Later boards get their tokens from the
            # cluster, which may have revoked the admin token by then.
            tokens = (self.keys.admin_token(),) if records.provisioning.shoald["bootstrap_expect"] else ()
            records = records._replace(
                credentials=Credentials(files, tokens, ensure_key(self.keys.backup_key_file))
            )
            # This raises if a record does not fit into its block.
            records.pieces()
        return records

    def _https(self, board: BoardTable, records: BoardRecords) -> dict[KeyFile, str]:
        if not self._file.https:
            return {}
        if board.https_dir:
            return {name: records.credentials.files[name] for name in HTTPS_FILES}
        advertised = records.url.removeprefix("https://").rpartition(":")[0].strip("[]")
        return self.keys.https(board.node_id, (*own_hosts(board.node_id), *_hosts(board), advertised))


def _url(shoald: Mapping[str, Any], host: str, *, https: bool) -> str:
    """Return the URL for clients of a node that has the settings `shoald`, and runs on `host`."""
    port = int(str(shoald.get("listen", 4589)).rpartition(":")[2])
    return f"{'https' if https else 'http'}://{shoald.get('advertise', join_address(host, port))}"


def _hosts(board: BoardTable) -> tuple[str, ...]:
    return (*board.hosts, board.address.partition("/")[0]) if board.address else board.hosts


def _join_token_hash(records: BoardRecords) -> str:
    token = records.credentials.files.get("join-token")
    return hashlib.sha256(token.encode()).hexdigest() if token else ""
