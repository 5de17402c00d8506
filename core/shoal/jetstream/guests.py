"""Keeps a node that has a key from starting beside, or on, a log that belongs to the guests of NATS.

A NATS server with `no_auth_user` admits *guests*, which are clients without credentials, and may give them another
account with other streams. Nodes that began without a key have left their log there. A node with a key only looks at
that account, and never works in it.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.connection import PATIENCE_S, ApiError, Connection, remembered
from shoal.jetstream.names import Names
from shoal.jetstream.requirements import MOVE_FROM_GUESTS, Document


async def refuse_log_of_guests(connection: Connection, patience_s: float = PATIENCE_S) -> None:
    """Raise ConfigError if this node has a key, and its log is open to guests. Also raises Unavailable."""
    config = connection.config
    settings = config.nats
    # `servers` differs from `addresses` if a URL has a password or a token, with which no node was ever a guest.
    has_only_key = settings.credentials_file is not None and settings.servers == settings.addresses
    if not has_only_key or connection.client.greeting.get("auth_required"):
        return
    own = await _find_log(connection, patience_s)
    of_guests = None
    guest = Connection(replace(config, nats=replace(settings, credentials_file=None)), is_probe=True)
    # If NATS refuses guests (ConfigError), they have no log. If it does not respond to them (Unavailable), that is
    # unknown. A node whose key has a log can use that one, so it tries only briefly. Any other must wait and then fail,
    # or it might begin an empty log beside the real one.
    try:
        with suppress(ConfigError, *([Unavailable] if own else [])):
            await guest.open("guest", 1 if own else patience_s)
            of_guests = await _find_log(guest, 0 if own else patience_s)
    finally:
        await guest.close()
    if of_guests and (
        problem := _problem(connection.names, own, of_guests, await remembered(config.data_dir))
    ):
        raise ConfigError("nats.credentials_file", problem)


def _problem(names: Names, own: Document | None, of_guests: Document, cached: str | None) -> str | None:
    """Say why the node must not start. `cached` is the creation time of the log that its data directory has."""
    streams = f"the guests' streams {names.stream} and {names.bucket_stream}"
    # Equal creation times mean that both connections see the same stream.
    if own and own["created"] == of_guests["created"]:
        return (
            "the key shares its account with the guests of NATS, so anybody without credentials has admin access. "
            "Remove `no_auth_user` from the configuration of NATS, and restart NATS"
        )
    if not (own and own["state"]["messages"]):
        where = (
            f"the log of cluster {names.cluster_id} is in the account of NATS's guests, and not in the key's"
        )
        return (
            f"{where}. {MOVE_FROM_GUESTS}. Then delete {streams}" if of_guests["state"]["messages"] else None
        )
    # Anybody can create a log as a guest, so that log alone must not stop the nodes of a log that is in use.
    if cached == of_guests["created"]:
        return (
            "the data directory is from the log of NATS's guests, but the key's account has a log of its own. "
            f"If you have moved the log there, start with an empty data directory, and delete {streams}"
        )
    return None


async def _find_log(connection: Connection, patience_s: float) -> Document | None:
    """Return what NATS reports of the log, or None if this user has none. Raises Unavailable."""
    try:
        return await connection.api(f"STREAM.INFO.{connection.names.stream}", patience_s=patience_s)
    except (ApiError, ConfigError) as error:
        if isinstance(error, ApiError) and error.transient:
            raise
        return None
