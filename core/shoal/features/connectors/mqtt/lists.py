"""Splits a message into the items of the list that a `*` in a field's path stands for.

For the path `values.*.id`, the message `{"seq": 7, "values": [{"id": "a", "v": 1}, {"id": "b", "v": 2}]}` has two
items. The data of the first is `{"id": "a", "v": 1, "mqtt": {"seq": 7}}`.
"""

# The *envelope* is what a message has around its list. It gets a key of its own, so that none of its fields can pass
# for a field that an item lacks. If lists nest, the envelope has the enclosing item in the place of each outer list.

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import EACH_ITEM
from shoal.model.encoding.strict_json import check_json
from shoal.model.series.series import FieldPath, field_path, value_at
from shoal.types import Limits

MAX_ITEMS: Final = 2_000
ENVELOPE: Final = "mqtt"
"""The key of the envelope in an item's data. Tiles show the fields below this key as diagnostics."""

_BARE: Final = "value"
_NOTHING: Final = msgspec.UNSET
# A float would lose the digits beyond its precision, so each stays the text that was sent.
decode_message: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode

Lists = tuple[FieldPath, ...]
"""The path of a list in the message, then that of a list in each of its items, and so on."""
Levels = tuple[Any, ...]
"""A message, then an item of its list, then an item of that item's list, and so on."""


class Field(NamedTuple):
    """A field of a message, or of the items of its `lists`. `path` leads on from the innermost of those."""

    lists: Lists
    path: FieldPath

    def value_in(self, levels: Levels) -> Any:
        """Return the field's value, or None if it is missing."""
        depth = len(self.lists)
        value = value_at(levels[depth], self.path) if depth < len(levels) else None
        return float(bytes(value)) if type(value) is msgspec.Raw else value


class Item(NamedTuple):
    """An item with what encloses it, and the data of its event."""

    levels: Levels
    data: bytes


def field_of(text: str, pointer: str, *, split: bool) -> Field:
    """Parse a field's path. Without `split`, a `*` is a key like any other. Raises InvalidRequest."""
    path = field_path(text, pointer)
    lists: list[FieldPath] = []
    while split and EACH_ITEM in path:
        at = path.index(EACH_ITEM)
        # A message that is itself a list is stored in the field `value`.
        lists.append(path[:at] if at or lists else (_BARE,))
        path = type(path)(path[at + 1 :])
    return Field((*lists,), path)


def lists_of(fields: Mapping[str, list[Field]]) -> Lists:
    """Return the lists to split, given the fields by their option's pointer. Raises InvalidRequest."""
    longest: Lists = ()
    for pointer, each in fields.items():
        for field in each:
            shorter, longest = sorted((longest, field.lists), key=len)
            if longest[: len(shorter)] != shorter:
                raise InvalidRequest(
                    f"an input can split only one list and the lists within it, but {name_of(shorter)} and "
                    f"{name_of(longest)} are different lists: use one of them, or an input for each",
                    pointer=pointer,
                )
    return longest


def has_innermost(level: Any, lists: Lists) -> bool:
    """Return whether a message or an item has the last of `lists`, even an empty one, in any item of the others."""
    found = value_at(level, lists[0])
    return type(found) is list and (len(lists) == 1 or any(has_innermost(item, lists[1:]) for item in found))


def items_of(message: dict[str, Any], lists: Lists, limits: Limits) -> Iterator[Item]:
    """Yield the items of a result of `decode_message`, or none if it has no such list, or an empty one.

    An item that lacks its inner list is yielded itself. Raises InvalidRequest if the message cannot be split.
    """
    if type(value_at(message, lists[0])) is dict:
        raise InvalidRequest(
            f"{name_of(lists[:1])} is an object, and {EACH_ITEM} stands for the items of a list"
        )
    for count, item in enumerate(_items((message,), lists, limits)):
        if count == MAX_ITEMS:
            raise InvalidRequest(
                f"it has more than {MAX_ITEMS:,} items: let the sender put fewer into a message"
            )
        yield item


def _items(levels: Levels, lists: Lists, limits: Limits) -> Iterator[Item]:
    depth = len(levels) - 1
    found = value_at(levels[depth], lists[depth]) if depth < len(lists) else None
    if type(found) is not list:
        return
    envelope = None
    for item in found:
        inner = (*levels, item)
        is_split = False
        for each in _items(inner, lists, limits):
            is_split = True
            yield each
        if not is_split:
            envelope = _envelope(levels, lists, limits) if envelope is None else envelope
            fields = item if type(item) is dict and ENVELOPE not in item else {_BARE: item}
            yield Item(inner, msgspec.json.encode(fields | envelope))


def _envelope(levels: Levels, lists: Lists, limits: Limits) -> dict[str, msgspec.Raw]:
    """Return what to add to the data of each item in the list of the last level. Raises InvalidRequest."""
    rest: Any = _NOTHING
    for level, path in reversed([*zip(levels, lists, strict=False)]):
        rest = _replaced(level, path, rest)
    if rest is _NOTHING:
        return {}
    envelope = {ENVELOPE: msgspec.Raw(msgspec.json.encode(rest))}
    # Its key makes the envelope one level deeper, which may be one too many.
    check_json(msgspec.json.encode(envelope), limits)
    return envelope


def _replaced(data: Any, path: FieldPath, new: Any) -> Any:
    """Return a copy of `data` with `new` at `path`. `_NOTHING` removes a key, and each object that it empties."""
    if not path:
        return new
    if type(data) is list:
        at = int(path[0])
        inner = _replaced(data[at], path[1:], new)
        return [*data[:at], None if inner is _NOTHING else inner, *data[at + 1 :]]
    changed = data | {path[0]: _replaced(data[path[0]], path[1:], new)}
    return {key: value for key, value in changed.items() if value is not _NOTHING} or _NOTHING


def path_in_message(path: FieldPath, lists: Lists) -> FieldPath:
    """Return the path by which a template names a field of an event's data."""
    if not lists or path[0] != ENVELOPE:
        return (*_to_items(lists), *path)
    # The envelope has the enclosing item in the place of each outer list.
    rest = path[1:]
    depth = 0
    while depth < len(lists) - 1 and rest[: len(lists[depth])] == lists[depth]:
        rest = rest[len(lists[depth]) :]
        depth += 1
    return (*_to_items(lists[:depth]), *rest)


def _to_items(lists: Lists) -> FieldPath:
    return tuple(step for path in lists for step in (*path, EACH_ITEM))


def name_of(lists: Lists) -> str:
    """Return the path of the innermost list, such as `updates.*.values`."""
    return ".".join(_to_items(lists)[:-1])
