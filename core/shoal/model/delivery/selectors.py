"""Compiles a checked subscription definition into a predicate over rows and a filter that indexes can serve.

The rules for payload selectors:

- The event's data must have every key of the selector, with an equal value. Nested objects match in the same way.
- A key with dots stands for that key if the data has it, and otherwise for a path, as in `customer.country`.
- Lists, and objects inside lists, must be equal as a whole.
- Numbers are compared as doubles, unless the selector's number is more precise. 1 equals 1.0, but not true or "1".
- Strings are ordered by code point, and values of different types have no order.
- Every operator except `$exists: false` requires that its key exists.
"""

# A *placeholder* stands for an event that damage has destroyed (`is_lost`). Nobody knows whether that event's type,
# tags or payload would have matched, so only its stream can rule a placeholder out.

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec

from shoal.base.wildcard import compile_wildcard
from shoal.model.delivery.definitions import OPERATOR_PREFIX, ORDERING, round_numbers
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.encoding.values import exact_value, plain_number
from shoal.model.lost import LOST_STREAM, is_lost
from shoal.model.machine.commands import Definition
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.reads.query import compile_filter, excluded_by, items_of, scope_of
from shoal.model.reads.selection import Selection, filter_of
from shoal.model.rows import CONTENT_TYPE, DATA, EVENT_TYPE, STREAM_ID, TAGS, Row
from shoal.model.series.series import is_index
from shoal.types import EventFilter, QueryItem, decode_payload

RowTest = Callable[[Row], bool]
Routes = Sequence[tuple[str, str]]
"""The (kind, key) pairs that select rows for a listener, such as ("stream", id), ("tag", name) or ("any", "")."""
_Test = Callable[[Any], bool]

_EVERY: Final = (("any", ""),)
_WILD: Final = re.compile(r"[*?]")
_NUMBERS = frozenset({int, float, Decimal})
_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = dict(
    zip(ORDERING, (operator.gt, operator.ge, operator.lt, operator.le), strict=True)
)


class _Missing:
    """Stands for a missing key. It is not equal to, less than or greater than any payload value."""


_MISSING: Final = _Missing()


class Selector(msgspec.Struct, frozen=True):
    """A compiled subscription definition.

    - `matches` tests a row against the whole definition. It never raises for a malformed payload.
    - `stream_id` and `selection` are the parts that indexes can evaluate. `residual` tests the rest, if any.
      Together they also select placeholders. `matches` need not, as it is for new rows. For stored rows, use `selects`.
    - `routes` is a prefilter of (kind, name) pairs, such as ("tag", "red"). A matching row has at least one of them.
    """

    matches: RowTest
    stream_id: str | None
    selection: EventFilter
    residual: RowTest | None
    routes: Routes


def compile_selector(definition: Definition) -> Selector:
    """Compile a definition that was made by `make_definition`, or by a report of a projection."""
    wanted: Any = exact_value(definition.selector, None)
    match definition.type:
        case "stream":
            return stream_selector(wanted)
        case "all" | "event_pattern":
            return filter_selector(StreamChoice.of(definition).selection)
        case "projection":
            return filter_selector(filter_of(msgspec.convert(wanted, Selection)))
        case "event_type":
            return filter_selector(EventFilter(types=(wanted,) if isinstance(wanted, str) else tuple(wanted)))
        case "event_payload":
            # Payloads need to be decoded exactly only if the selector has a number that a double would round.
            exact = definition != round_numbers(definition)
            return _payload(_all_members(wanted), exact_value if exact else decode_payload)
        case "tags":
            return _tagged(wanted)


def selects_stream(selector: Selector, stream_id: str) -> bool:
    """Whether the selector may match events of the stream."""
    if selector.stream_id is not None:
        return selector.stream_id == stream_id
    selection = selector.selection
    if not selection.system and stream_id.startswith(SYSTEM_PREFIX):
        return False
    if (excluded := excluded_by(selection)) and any(compile_wildcard(each)(stream_id) for each in excluded):
        return False
    return selection.stream_pattern is None or compile_wildcard(selection.stream_pattern)(stream_id)


def named_in(rows: Sequence[Row]) -> Callable[[Selector], bool]:
    """Return a quick test that rules out the selectors whose types or tags none of the rows has."""
    if any(map(is_lost, rows)):
        return lambda _: True
    names = {("type", row[EVENT_TYPE]) for row in rows}
    names.update(("tag", tag) for raw in {row[TAGS] for row in rows} if raw for tag in decode_tags(raw))
    return lambda selector: not (names_events(selector) and names.isdisjoint(selector.routes))


def names_events(selector: Selector) -> bool:
    """Whether the selector asks for types or tags."""
    return bool(selector.selection.types or selector.selection.tags)


def selects(selector: Selector, row: Row) -> bool:
    """Like `selector.matches`, but the placeholder of a destroyed event is selected unless its stream rules it out."""
    if not is_lost(row):
        return selector.matches(row)
    # `LOST_STREAM` has the placeholders whose stream is unknown too, so any pattern might have matched.
    if row[STREAM_ID] == LOST_STREAM and selector.stream_id is None:
        return True
    return selects_stream(selector, row[STREAM_ID])


def within_stream(selector: Selector, stream_id: str) -> Selector:
    """Return a selector for those events of one stream that `selector` selects."""

    def matches(row: Row) -> bool:
        return row[STREAM_ID] == stream_id and selects(selector, row)

    return msgspec.structs.replace(stream_selector(stream_id), matches=matches, residual=matches)


def routes_of(selection: EventFilter) -> tuple[Routes, ...]:
    """Return one or more sets of routes. A row that matches `selection` is on a route of each set."""
    found: list[Iterable[tuple[str, str]]] = []
    if (items := items_of(selection)) is not None:
        found.append(route for item in items for route in _item_routes(item))
    if selection.stream_pattern is not None:
        found.append([_pattern_route(selection.stream_pattern)])
    if patterns := scope_of(selection):
        found.append(map(_pattern_route, patterns))
    return tuple(tuple(dict.fromkeys(routes)) for routes in found) or (_EVERY,)


def _item_routes(item: QueryItem) -> Routes:
    # A matching event has all the tags, so one of them is enough. The longest is probably the rarest.
    return [("tag", max(item.tags, key=len))] if item.tags else [("type", name) for name in item.types]


def _pattern_route(pattern: str) -> tuple[str, str]:
    beginning = _WILD.split(pattern, 1)[0]
    return ("prefix", beginning) if beginning else ("pattern", pattern)


def stream_selector(stream_id: str) -> Selector:
    """Return the selector of all events of one stream."""

    def matches(row: Row) -> bool:
        return row[STREAM_ID] == stream_id

    return Selector(matches, stream_id, EventFilter(system=True), None, (("stream", stream_id),))


def _tagged(wanted: Any) -> Selector:
    if isinstance(wanted, list):
        return filter_selector(EventFilter(tags=tuple(wanted)))
    return filter_selector(EventFilter(tags=tuple(wanted["all"]), tags_match="all"))


def filter_selector(selection: EventFilter) -> Selector:
    """Return the selector of the events that match `selection`, whatever their time."""
    selected = compile_filter(selection)
    if selection.tags or selection.query:

        def matches(row: Row) -> bool:
            raw = row[TAGS]
            return selected(row[STREAM_ID], row[EVENT_TYPE], () if raw is None else decode_tags(raw))
    else:

        def matches(row: Row) -> bool:
            return selected(row[STREAM_ID], row[EVENT_TYPE], ())

    return Selector(matches, None, selection, None, routes_of(selection)[0])


def _payload(test: _Test, decode: Callable[[bytes, str | None], Any]) -> Selector:
    selection = EventFilter()
    selected = compile_filter(selection)

    def residual(row: Row) -> bool:
        try:
            data = decode(row[DATA], row[CONTENT_TYPE])
        except MemoryError:  # running out of memory must not be treated as "no match"
            raise
        except Exception:  # noqa: BLE001 - an undecodable payload never matches
            return False
        return test(data) or is_lost(row)

    def matches(row: Row) -> bool:
        return selected(row[STREAM_ID], row[EVENT_TYPE], ()) and residual(row)

    return Selector(matches, None, selection, residual, _EVERY)


def _all_members(wanted: dict[str, Any]) -> _Test:
    """Return a predicate that matches a JSON object against each key in `wanted`. Other keys are ignored."""
    tests = [test for key, value in wanted.items() for test in _member_tests(key, value)]

    def test(value: Any) -> bool:
        if type(value) is not dict:
            return False
        get = value.get
        for key, passes in tests:
            member = get(key, _MISSING)
            if not passes(_at_path(value, key) if member is _MISSING and "." in key else member):
                return False
        return True

    return test


def _at_path(value: Any, path: str) -> Any:
    """Follow a dotted path through objects and lists."""
    for step in path.split("."):
        if type(value) is dict:
            value = value.get(step, _MISSING)
        elif type(value) is list and is_index(step) and int(step) < len(value):
            value = value[int(step)]
        else:
            return _MISSING
    return value


def _member_tests(key: str, wanted: Any) -> list[tuple[str, _Test]]:
    """Return the tests that a payload filter applies to the JSON field `key`.

    A literal value gives one test. An object of operators, such as `$gt`, gives one test per operator.
    """
    if type(wanted) is not dict:
        return [(key, _equal(wanted))]
    if wanted and all(name.startswith(OPERATOR_PREFIX) for name in wanted):
        return [(key, _operator(name, operand)) for name, operand in wanted.items()]
    return [(key, _all_members(wanted))]


def _operator(name: str, operand: Any) -> _Test:
    if name in _COMPARISONS:
        return _ordered(_COMPARISONS[name], operand)
    if name == "$ne":
        equal = _equal(operand)
        return lambda value: value is not _MISSING and not equal(value)
    if name == "$in":
        return _one_of(operand)
    return lambda value: (value is not _MISSING) is operand  # $exists


def _ordered(holds: Callable[[Any, Any], bool], operand: Any) -> _Test:
    if type(operand) is str:
        return lambda value: type(value) is str and holds(value, operand)
    return _compared(holds, operand)


def _compared(holds: Callable[[Any, Any], bool], wanted: float | Decimal) -> _Test:
    """Return a function that compares a number with `wanted`, using the operator `holds`.

    If `wanted` is a Decimal, the comparison is exact. Otherwise it uses floating point.
    """

    def exactly(value: Any) -> bool:
        if type(value) is float:
            # `repr` gives the digits as they were written, such as 0.1, instead of their binary approximation.
            value = Decimal(repr(value))
        return type(value) in _NUMBERS and holds(value, wanted)

    def as_doubles(value: Any) -> bool:
        if type(value) is Decimal:
            # A whole number that a double would round becomes an int, and stays exact. Any other ends as a float.
            value = plain_number(value)
            value = float(value) if type(value) is Decimal else value
        return type(value) in _NUMBERS and holds(value, wanted)

    return exactly if type(wanted) is Decimal else as_doubles


def _one_of(operands: list[Any]) -> _Test:
    # Booleans and null are compared by identity, because in a set True would equal 1.
    hashed = frozenset(each for each in operands if each is not None and type(each) is not bool)
    single = [each for each in operands if each is None or type(each) is bool]

    def test(value: Any) -> bool:
        if type(value) is Decimal:
            # The first look-up finds an exactly equal operand, and the second finds one that is equal as a double.
            return plain_number(value) in hashed or float(value) in hashed
        if type(value) is str or type(value) in _NUMBERS:
            return value in hashed
        return any(value is each for each in single)

    return test


def _equal(wanted: Any) -> _Test:
    kind = type(wanted)
    if kind is str:
        return lambda value: value == wanted  # no type check needed: only a string equals a string
    if kind in _NUMBERS:
        return _compared(operator.eq, wanted)
    if kind is list:
        return _equal_list([_equal(each) for each in wanted])
    if kind is dict:
        return _equal_object({key: _equal(each) for key, each in wanted.items()})
    return lambda value: value is wanted  # true, false, null


def _equal_list(tests: list[_Test]) -> _Test:
    def test(value: Any) -> bool:
        if type(value) is not list or len(value) != len(tests):
            return False
        return all(equal(each) for equal, each in zip(tests, value, strict=True))

    return test


def _equal_object(tests: dict[str, _Test]) -> _Test:
    def test(value: Any) -> bool:
        if type(value) is not dict or len(value) != len(tests):
            return False
        return all(equal(value.get(key, _MISSING)) for key, equal in tests.items())

    return test
