"""Manages the private directory that stores a cluster's keys and the inventory of provisioned cards."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

import msgspec

from shoal.errors import ConfigError
from shoal.firmware.provisioning import KeyFile
from shoal.security.authority import HTTPS_CA_FILE, create_authority, load_authority, own_https_authority
from shoal.security.certificates import cluster_of, make_key, make_request, roots, sign
from shoal.security.https import issue_https
from shoal.security.tokens import Token, make_token
from shoal.system.durable import locked, write_durably
from shoal.system.ownership import make_directories
from shoal_host.cards.settings_file import as_config_error, read_small_file
from shoal_host.cards.sudo import give_to_caller


class InventoryEntry(msgspec.Struct, frozen=True):
    """The facts about one provisioned SD card that cannot be read from the card once it has booted."""

    https: bool
    join_token_sha256: str
    url: str = ""  # earlier releases did not record it


class Inventory(msgspec.Struct, frozen=True):
    """The content of `cards.json`. The founders are the boards that bootstrap the cluster at their first start."""

    founders: tuple[str, ...] = ()
    cards: dict[str, InventoryEntry] = {}


class ClusterKeys:
    """The keys of a cluster, each created on first use. Methods may raise ConfigError, OSError and ValueError."""

    def __init__(self, directory: Path, cluster_id: str | None) -> None:
        self.directory = directory
        self.token_file = directory / "admin-token"
        self.secret_file = directory / "discovery-secret"
        self.backup_key_file = directory / "backup-key"
        self.https_ca_file = directory / HTTPS_CA_FILE
        self._ca_file = directory / "ca.pem"
        self._inventory_file = directory / "cards.json"
        with as_config_error(str(self._ca_file)):
            found = cluster_of(self._ca_file.read_bytes()) if self._ca_file.exists() else None
        if found and cluster_id and found != cluster_id:
            raise ConfigError(
                "cluster",
                f"{directory} has the keys of cluster {found!r}: write that cluster id, "
                "or pass another --ca-dir",
            )
        self.cluster_id = found or cluster_id or "shoal"

    def has_secrets(self) -> bool:
        """Return whether an authority, a token or another secret has been created here."""
        return any(
            file.exists()
            for file in (
                self._ca_file,
                self.https_ca_file,
                self.token_file,
                self.secret_file,
                self.backup_key_file,
            )
        )

    def create_directory(self) -> None:
        """Create the key directory if it is missing. Files written there later get the same owner as the directory."""
        missing = [path for path in (self.directory, *self.directory.parents) if not path.exists()]
        make_directories(self.directory)
        for path in missing:
            give_to_caller(path)

    def inventory(self) -> Inventory:
        """Return the inventory of the cards that have been provisioned so far."""
        file = self._inventory_file
        with as_config_error(str(file)):
            return msgspec.json.decode(file.read_bytes(), type=Inventory) if file.exists() else Inventory()

    def update_inventory(self, change: Inventory, *, forget_others: bool) -> None:
        """Update the saved inventory of provisioned SD cards from `change`.

        The cards in `change` are added or replaced. With `forget_others`, all other cards are dropped. The list of
        boards that bootstrap the cluster is always replaced.
        """
        with locked(self.directory):
            cards = ({} if forget_others else self.inventory().cards) | change.cards
            write_durably(self._inventory_file, msgspec.json.encode(Inventory(change.founders, cards)))

    def identity(self, node_id: str) -> dict[KeyFile, str]:
        """A new key and certificate that identify this node to its peers."""
        if not self._ca_file.exists():
            create_authority(self.directory, self.cluster_id)
        authorities = load_authority(self.directory)
        key = make_key()
        certificate = sign(authorities.signing, make_request(node_id, key), self.cluster_id, node_id)
        return {
            "ca.pem": b"".join(roots(authorities.ca_pem)).decode(),  # the HTTPS authority has its own file
            "cert.pem": certificate.decode(),
            "key.pem": key.decode(),
        }

    def https(self, node_id: str, hosts: Sequence[str]) -> dict[KeyFile, str]:
        """A new key and certificate for HTTPS."""
        authority = own_https_authority(self.directory, self.cluster_id)
        certificate, key = issue_https(authority, node_id, hosts)
        return {
            "https-ca.pem": self.https_ca_file.read_text(),
            "https-cert.pem": certificate.decode(),
            "https-key.pem": key.decode(),
        }

    def discovery_secret(self) -> str:
        """The shared secret for peer discovery."""
        return _read_or_create(self.secret_file, secrets.token_hex(24))

    def admin_token(self) -> Token:
        """Return the hashed record of the cluster's initial admin token, creating the token file if necessary."""
        text = _read_or_create(self.token_file, make_token("admin")[0])
        with as_config_error(str(self.token_file)):
            # The file has only the token's text. Making a token from the same random bytes gives its record.
            secret = bytes.fromhex(text.rpartition("_")[2])
            again, token = make_token("admin", name="shoal provision", random_bytes=lambda _: secret)
            if again != text or not secret:
                raise ValueError(
                    "this is not an access token: restore the file, or remove it to get a new one"
                )
        return token


def _read_or_create(file: Path, new: str) -> str:
    if not file.exists():
        write_durably(file, f"{new}\n".encode())
    if not (text := read_small_file(file).strip()):
        raise ConfigError(str(file), "the file is empty: restore it from your backup")
    return text
