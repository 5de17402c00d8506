"""Takes the secrets out of a store's private documents, and puts them into restored ones. All functions are pure.

A restore runs without the features that write these documents, so this module knows the few fields that it needs.

A restored document has masked URLs. Each is replaced by a known full URL that has the same mask, from the target node
if possible, and otherwise from the newest encrypted file of secrets beside the backups. The device registry is the
newest of its versions, so a revoked device stays revoked. `missing_secrets` names what is still lacking.
"""

# A *private document* is a record that a feature keeps in a store. It has two JSON values: `content`, which backups
# include, and `secrets`, which they leave out. Three kinds matter here:
# - A *collection* maps keys to alarms or connectors, whose URLs are *masked* with `***`. Its secrets map the same keys
#   to the full URLs: a list for an alarm, and one URL for a connector.
# - The *registry* maps names to microcontrollers, and its secrets map those names to their keys.
# - A *session* describes an MQTT input's session at its broker. It has the client id twice. The input connects only
#   with the id in `secrets`, so that a restored copy cannot take the session, and its messages, from the original.
#   A node that replaces the original does need the id, so `content` has a spare, which is backed up. `_with_sessions`
#   puts the spare into `secrets` for a replacement, and `without_sessions` removes it for a copy.

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.json import decode, encode

from shoal.model.encoding.names import ALARM_COLLECTION, COLLECTIONS, DEVICE_REGISTRY, is_session
from shoal.outbound.urls import hide_secrets, lacks_secrets
from shoal.security.own_authority import OwnAuthority
from shoal.security.tokens import Token

_SPARE_CLIENT_ID: Final = "carried_id"
"""The field of a session's `content` that has the spare client id."""


class Document(NamedTuple):
    """The latest version of a private document."""

    version: int
    content: bytes
    secrets: bytes | None


Documents = Mapping[str, Document]
"""The documents of one store that can have secrets, by their names."""


class StoreSecrets(msgspec.Struct, frozen=True):
    """The full URLs of each item, such as `alarm/warm` or `input/home`, and the registry of microcontrollers.

    The item `alarm/` has the default targets.
    """

    urls: dict[str, list[str]] = {}
    registry: Document | None = None


class Secrets(msgspec.Struct, frozen=True):
    """The tokens, URLs and keys that a node's backups leave out, and that an encrypted file beside them holds."""

    # These are the ids of all histories whose tokens the node has had, with its present history last. If node B was
    # restored from A's backups and took over A's tokens, they are (A, B). A later restore of A's backups then adds only
    # the tokens that B still has, so that one that B has revoked does not return.
    histories: tuple[str, ...] = ()
    tokens: tuple[Token, ...] = ()
    stores: dict[str, StoreSecrets] = {}
    # With these two, a new card accepts the senders of the former one.
    https_authority: OwnAuthority | None = None
    plain_line_protocol: bool = False


def secrets_in(documents: Documents) -> StoreSecrets:
    """Return the secrets of a store, without the state that is saved beside them and changes far more often."""
    urls = {
        _item_of(name, key): [value] if isinstance(value, str) else value
        for name, document in documents.items()
        if name.startswith(COLLECTIONS)
        for key, value in decode(document.secrets or b"{}").items()
    }
    return StoreSecrets(urls, documents.get(DEVICE_REGISTRY))


def _item_of(document_name: str, key: str) -> str:
    return f"alarm/{key}" if document_name.startswith(ALARM_COLLECTION) else key


def with_secrets(
    restored: Documents,
    own: Documents,
    carried: Sequence[StoreSecrets],
    own_input: str,
    *,
    is_related: bool,
) -> Documents:
    """Return restored documents with the target's `own` secrets, or else with the `carried` ones, newest first.

    The target is the node that is being restored, and `carried` comes from the encrypted files beside the backups.
    `is_related` says that the target and the backup have a history in common, so that their device registries are
    versions of the same one. `own_input` names the input whose broker runs on the target.
    """
    found = dict(_with_urls(restored, [secrets_in(own), *carried])) | dict(
        _with_sessions(restored, own, own_input)
    )
    versions = [restored.get(DEVICE_REGISTRY), *(each.registry for each in reversed(carried))]
    registry = own.get(DEVICE_REGISTRY)
    registry = (
        _newest_registry([*versions, registry], None) if is_related else _newest_registry(versions, registry)
    )
    return found | ({DEVICE_REGISTRY: registry} if registry else {})


def _with_urls(restored: Documents, sources: Sequence[StoreSecrets]) -> Iterator[tuple[str, Document]]:
    """Yield the documents of alarms and connectors, with each URL of the first source that has it."""
    for name, document in restored.items():
        if name.startswith(COLLECTIONS):
            full: dict[str, object] = {}
            for key, item in decode(document.content).items():
                known = [url for source in sources for url in source.urls.get(_item_of(name, key), ())]
                if name.startswith(ALARM_COLLECTION):
                    rule = item["rule"]
                    full[key] = _unmasked(
                        [*rule.get("notify", ()), *filter(None, [rule.get("heartbeat")])], known
                    )
                else:
                    (full[key],) = _unmasked([item["definition"]["url"]], known)
            yield name, document._replace(secrets=encode(full))


def _unmasked(masked: Sequence[str], known: Sequence[str]) -> list[str]:
    """Use a URL only if all that the backup shows of it is unchanged, so that no secret goes to another server."""
    found: list[str] = []
    for shown in masked:
        fitting = (url for url in known if hide_secrets(url) == shown and not lacks_secrets(url))
        # Several URLs can have the same mask, so each is used only once. Without a match, the mask stays.
        found.append(next((url for url in fitting if url not in found), shown))
    return found


def _newest_registry(versions: Sequence[Document | None], unrelated: Document | None) -> Document | None:
    """Return the newest of the `versions` of one registry, so that whatever it has revoked stays revoked.

    Keys come from the newest version that has them. The devices of an `unrelated` registry are added.
    """
    ordered = sorted(filter(None, versions), key=lambda each: each.version)
    if not ordered:
        return unrelated
    devices = decode(ordered[-1].content) | decode(unrelated.content if unrelated else b"{}")
    keys: dict[str, Any] = {}
    for each in filter(None, (*ordered, unrelated)):
        keys |= {name: key for name, key in decode(each.secrets or b"{}").items() if key}
    return Document(ordered[-1].version, encode(devices), encode({name: keys.get(name) for name in devices}))


def _with_sessions(restored: Documents, own: Documents, own_input: str) -> Iterator[tuple[str, Document]]:
    """Yield the documents of MQTT sessions with their client ids, for a node that takes the original's place.

    The target's `own` document knows better what the broker has, if it is of the same input. The broker of `own_input`
    runs on the target, and so has never had the backup's session.
    """
    for name in filter(is_session, restored):
        session = decode(restored[name].content)
        client_id = encode(session.get(_SPARE_CLIENT_ID, ""))
        if name in own and (own_id := own[name].secrets):
            own_session = decode(own[name].content)
            if own_session["input_id"] == session["input_id"] or name == f"inputs/{own_input}/session":
                # An input ignores a session with another `input_id`, so the restored input's id must stay.
                session = own_session | {"input_id": session["input_id"]}
                client_id = own_id
        yield name, Document(restored[name].version, encode(session), client_id)


def without_sessions(restored: Documents) -> Iterator[tuple[str, Document]]:
    """Yield the documents of MQTT sessions without their client ids, for a copy."""
    for name in filter(is_session, restored):
        if (session := decode(restored[name].content)).pop(_SPARE_CLIENT_ID, ""):
            yield name, restored[name]._replace(content=encode(session))


def missing_secrets(documents: Documents, option: str) -> Iterator[str]:
    """Yield what the owner must set again. `option` selects the store in a command."""
    found = secrets_in(documents)
    for item, urls in sorted(found.urls.items()):
        if masked := [*filter(lacks_secrets, urls)]:
            kind, _, name = item.partition("/")
            what, verb = (f"{kind} {name}", "set") if name else ("the default targets of alarms", "notify")
            yield f"{what}: repeat `shoal {kind} {verb}{option}` with the full URL for {', '.join(masked)}"
    keys = decode(found.registry.secrets or b"{}") if found.registry else {}
    if keyless := sorted(name for name, key in keys.items() if not key):
        yield f"the keys of the microcontrollers {', '.join(keyless)}: run `shoal mp provision --all`"
