"""Access tokens: who may read, consume, append or administer, kept as SHA-256 hashes in `data_dir/tokens.json`.

A token's text is shown once, at creation, and is never stored. Its 256 random bits cannot be guessed, so a plain
SHA-256 is enough. The server rereads the file when it changes, so `shoal tokens` needs no running server and no
restart. The nodes of a cluster synchronise their token files (shoal.cluster.token_sync).

Each role includes the ones before it: `read` < `consume` < `append` < `admin`.
"""

# A member of a cluster keeps a `TokenRecord` beside the file, so that a *merge* with the cluster's tokens can tell what
# has changed locally. `seen` has the ids that were seen in the file. So a token of the cluster that the file lacks was
# revoked here if it is in `seen`, and is otherwise new. `unshared` has the ids whose creation or revocation has not
# reached the cluster yet. `index` is the log entry that last changed the cluster's tokens, or 0 if none has.
#
# Up to release 0.6, pods on Kubernetes had a *secret* mounted over `tokens.json`. Without that mount, an empty file is
# left. For the upgrade, the owner copies the secret into each data directory, where `take_secret` finds it. Its tokens
# must replace the cluster's, which may still include some that the owner had withdrawn by editing the secret.

from __future__ import annotations

import errno
import hashlib
import hmac
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from shoal.base.installation import fitting, is_pod
from shoal.base.portable.machine import IS_POSIX
from shoal.errors import ConfigError, NotFound
from shoal.security.token_record import TokenRecord, load_record, save_record
from shoal.system.durable import locked, write_durably
from shoal.system.node_files import SECRET_TOKENS_FILE, TOKENS_FILE
from shoal.system.ownership import reason_of, remedy
from shoal.system.text_files import read_text

Role = Literal["read", "consume", "append", "admin"]
StoredRole = Literal["read-only", "read", "append", "admin"]
"""A role as files and log entries spell it. Their `read` is the role `consume`, which had that name up to 0.10.0."""

ROLES: Final[tuple[Role, ...]] = get_args(Role)
_STORED_ROLES: Final[tuple[StoredRole, ...]] = get_args(StoredRole)
_PREFIX: Final = "shoal_"
_RANDOM_BYTES: Final = 32
_FORMAT: Final = 1
_MOUNT_ADVICE: Final = "On Kubernetes, follow the steps of release 0.7.0 in `shoal manual changelog`"


class Token(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A stored token, which has a hash in place of the token's text.

    `streams` are wildcards on stream ids (`*` for any text, `?` for one character). An empty tuple allows every stream.
    `created_by` is the id of the token that created this one over the network.
    """

    id: str
    sha256: str
    stored_role: StoredRole = msgspec.field(name="role")
    name: str = ""
    streams: tuple[str, ...] = ()
    created_us: int = 0
    created_by: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def role(self) -> Role:
        """What the token permits."""
        return ROLES[_STORED_ROLES.index(self.stored_role)]

    def grants(self, role: Role) -> bool:
        """Return whether this token's role includes `role`."""
        return ROLES.index(self.role) >= ROLES.index(role)


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    tokens: list[Token]


def make_token(
    role: Role,
    *,
    name: str = "",
    streams: Sequence[str] = (),
    created_us: int = 0,
    random_bytes: Callable[[int], bytes] = secrets.token_bytes,
) -> tuple[str, Token]:
    """Create a token. Returns its text, which is shown once, and the record to store."""
    text = _PREFIX + random_bytes(_RANDOM_BYTES).hex()
    stored_role = _STORED_ROLES[ROLES.index(role)]
    return text, Token(token_id(text), _digest(text), stored_role, name, tuple(streams), created_us)


def token_id(text: str) -> str:
    """Return the id of the token with this text. The id is not secret."""
    return _digest(text)[:12]


def check_sendable(text: str) -> None:
    """Raise ConfigError if the token `text` contains a character that an HTTP header cannot carry."""
    if not (text.isascii() and text.isprintable()):
        raise ConfigError(
            "token",
            "the token has a character that cannot be sent; enter it exactly as `shoal tokens create` printed it",
        )


def find(tokens: Sequence[Token], text: str) -> Token | None:
    """Find the token with this text. Every digest is compared in full, to prevent timing attacks."""
    digest = _digest(text)
    found = None
    for token in tokens:
        if hmac.compare_digest(token.sha256, digest):
            found = token
    return found


class Shared(NamedTuple):
    """The result of merging a node's tokens with the cluster's.

    `tokens` is the new content of the token file, or None if unchanged. `record` is saved along with the file. `made`
    and `revoked` are the local changes that have not reached the cluster yet.
    """

    tokens: Sequence[Token] | None
    record: TokenRecord
    made: Sequence[Token] = ()
    revoked: Sequence[str] = ()


class SecretMigration(NamedTuple):
    """The move of the tokens of one Kubernetes secret into a cluster, which must happen only once.

    The cluster records it among its revoked tokens, under an id that no token has ever had.
    """

    tokens: Sequence[Token]

    def is_done(self, revoked: Sequence[str]) -> bool:
        """Return whether a cluster that has revoked these ids has made the migration."""
        return self._id() in revoked

    def noted_in(self, record: TokenRecord) -> TokenRecord:
        """Return a record with which the next merge marks the migration as done."""
        # A merge revokes each id that was seen in the file, and is missing there now.
        return msgspec.structs.replace(record, seen=(*record.seen, self._id()))

    def _id(self) -> str:
        return token_id(" ".join(["secret", *sorted(token.id for token in self.tokens)]))


class _Wiped(ConfigError):
    """The file has lost its content, as it can on a failing card. Nobody can repair it by hand."""


class TokenFile:
    """`tokens.json` of a data directory."""

    def __init__(self, data_dir: Path) -> None:
        self.path = data_dir / TOKENS_FILE
        self._of_secret = data_dir / SECRET_TOKENS_FILE
        self._read_stamp: tuple[int, int, int] | None = None
        self._tokens: tuple[Token, ...] = ()

    def tokens(self) -> tuple[Token, ...]:
        """Return all tokens, rereading the file if it has changed. Raises ConfigError while the file is unusable."""
        stamp = self._stamp()
        if stamp != self._read_stamp:
            self._tokens = self._read() if stamp is not None else ()
            self._read_stamp = stamp
        return self._tokens

    def requires_token(self) -> bool:
        """Return whether requests need a token. Raises ConfigError.

        A token is needed if the token file exists, even when all tokens are revoked. A token is also needed if the
        node's cluster has ever had tokens.
        """
        if self._stamp() is not None:
            return True
        record = load_record(self.path.parent)
        return record is not None and record.index > 0

    def add(self, role: Role, *, name: str = "", streams: Sequence[str] = (), created_us: int = 0) -> str:
        """Create a token and store its hash. Returns the token's text, which is not stored."""
        text, token = make_token(role, name=name, streams=streams, created_us=created_us)
        self.keep(token)
        return text

    def keep(self, token: Token, *others: Token) -> None:
        """Durably store tokens, which are accepted from then on. Raises ConfigError."""
        with self._changing() as tokens:
            tokens.extend((token, *others))

    def clear_if_wiped(self) -> None:
        """Replace a file that has lost its content by one without tokens, which admits nobody. Raises ConfigError."""
        if self._stamp() is None:
            return
        with self._locked():
            try:
                self._read()
            except _Wiped:
                # A merge revokes each token that the record has `seen` and the file lacks. So the lost ones are taken
                # out of `seen`, except for those whose change has not reached the cluster yet.
                if (record := load_record(self.path.parent)) is not None:
                    unsettled = tuple(each for each in record.seen if each in record.unshared)
                    save_record(self.path.parent, msgspec.structs.replace(record, seen=unsettled))
                self._write([])

    def has_secret(self) -> bool:
        """Return whether a copy of a Kubernetes secret with tokens lies beside the file."""
        return os.access(self._of_secret, os.F_OK)

    def take_secret(self, shared: Sequence[Token], revoked: Sequence[str]) -> None:
        """Take the tokens of the secret, so that the next merge revokes all other `shared` ones. Raises ConfigError.

        If another node has made this migration already, take the cluster's tokens instead, which may have changed
        since. Nothing happens while the secret is mounted.
        """
        with self._locked():
            try:
                tokens = msgspec.json.decode(read_text(self._of_secret.read_bytes()), type=_File).tokens
            except (OSError, msgspec.MsgspecError, ValueError) as error:
                detail = f"{self._of_secret} is not the secret's tokens.json ({error}). {_MOUNT_ADVICE}"
                raise ConfigError(SECRET_TOKENS_FILE, detail) from error
            try:
                # The record and the file cannot change together. An empty file is invalid, so after a crash in between
                # it admits nobody, and no merge can revoke the tokens that it lacks.
                write_durably(self.path, b"")
            except OSError as error:
                # The file cannot be replaced because the secret is still mounted over it.
                if error.errno == errno.EBUSY:
                    return
                raise
            migration = SecretMigration(tokens)
            record = load_record(self.path.parent) or TokenRecord()
            # With all of the cluster's tokens marked as seen, the next merge revokes those that the new file lacks.
            record = msgspec.structs.replace(record, seen=tuple(each.id for each in shared), unshared=())
            save_record(self.path.parent, migration.noted_in(record))
            self._write(shared if migration.is_done(revoked) else tokens)

    def keep_only(self, token: Token) -> None:
        """Durably revoke all other tokens, even if the file is damaged. Raises ConfigError."""
        with self._locked():
            self._write([token])

    def remove(self, token_id: str) -> Token:
        """Durably revoke a token. Raises NotFound, ConfigError."""
        with self._changing() as tokens:
            for token in tokens:
                if token.id == token_id:
                    tokens.remove(token)
                    self._note_revoked(token_id)
                    return token
            raise NotFound(f"no token has the id {token_id!r}", token=token_id)

    def share(self, step: Callable[[Sequence[Token] | None, TokenRecord], Shared]) -> Shared:
        """Merge this file's tokens with the cluster's, and store the result durably. Raises ConfigError.

        The callback `step` does the merge. It receives the tokens (None if there is no file) and the `TokenRecord`.
        """
        with self._locked():
            held = None if self._stamp() is None else self.tokens()
            before = load_record(self.path.parent) or TokenRecord()
            after = step(held, before)
            if after.tokens is not None and (held is None or set(after.tokens) != set(held)):
                self._write(after.tokens)
            # Save the `TokenRecord` only once the token file is written, because the record describes that file's
            # contents.
            if after.record != before:
                save_record(self.path.parent, after.record)
            return after

    @contextmanager
    def _changing(self) -> Iterator[list[Token]]:
        """Yield the tokens for modification, and write them unless an exception is raised."""
        with self._locked():
            tokens = [] if self._stamp() is None else list(self._read())
            yield tokens
            self._write(tokens)

    def _note_revoked(self, token_id: str) -> None:
        """Record the revocation outside `tokens.json`, so that it is replicated even if that file is deleted."""
        record = load_record(self.path.parent)
        if record is not None:
            seen, unshared = (
                tuple(dict.fromkeys((*ids, token_id))) for ids in (record.seen, record.unshared)
            )
            save_record(self.path.parent, msgspec.structs.replace(record, seen=seen, unshared=unshared))

    def _write(self, tokens: Sequence[Token]) -> None:
        content = msgspec.json.format(msgspec.json.encode(_File(_FORMAT, list(tokens))), indent=2)
        write_durably(self.path, content + b"\n")
        self._of_secret.unlink(missing_ok=True)  # It is outdated from now on.

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the file against changes by other processes. Raises ConfigError."""
        try:
            with locked(self.path.parent):
                yield
        except OSError as error:
            is_mounted = IS_POSIX and error.errno == errno.EBUSY
            why = f"it must not be mounted by itself. {_MOUNT_ADVICE}" if is_mounted else reason_of(error)
            raise ConfigError(TOKENS_FILE, f"{self.path} was not changed: {why}") from error

    def _stamp(self) -> tuple[int, int, int] | None:
        """Return a value that changes whenever the file does, or None if there is no file."""
        try:
            status = self.path.stat()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigError(TOKENS_FILE, f"{self.path} cannot be used: {reason_of(error)}") from error
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _read(self) -> tuple[Token, ...]:
        stored = None
        try:
            stored = self.path.read_bytes()
            content = msgspec.json.decode(read_text(stored), type=_File)
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            # In a pod, an empty file is what the secret's mount has left. It must not count as wiped and be refilled
            # from the cluster, because that could bring withdrawn tokens back.
            if stored == b"" and is_pod():
                detail = f"{self.path} is empty, so nobody gets in. {_MOUNT_ADVICE}"
                raise ConfigError(TOKENS_FILE, detail) from error
            # The file counts as wiped if it is empty, has only zero bytes, or has eight of them in a row.
            if stored is not None and (not stored.strip(b"\0") or bytes(8) in stored):
                create = f"`shoal tokens create --role admin --data-dir {self.path.parent}`"
                create += fitting("", service=" as root")
                advice = fitting(
                    f"Create the tokens again, beginning with {create}, and check the disk",
                    card="The card is failing: flash a new one, and restore a backup",
                )
                raise _Wiped(
                    TOKENS_FILE, f"{self.path} is empty or zeroed, so nobody gets in. {advice}"
                ) from error
            advice = remedy(error)
            raise ConfigError(TOKENS_FILE, advice) if advice else self._unusable(str(error)) from error
        if content.format != _FORMAT:
            raise self._unusable(
                f"the file has format {content.format}, but this release reads format {_FORMAT}"
            )
        return tuple(content.tokens)

    def _unusable(self, detail: str) -> ConfigError:
        return ConfigError(TOKENS_FILE, f"{self.path} cannot be used, repair or remove it: {detail}")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()
