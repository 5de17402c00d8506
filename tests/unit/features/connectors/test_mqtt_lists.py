"""Tests how a `*` in an input's fields splits a message into the items of a list, without a network."""

from __future__ import annotations

import json
import random
import tracemalloc
from itertools import count

import pytest

from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import InputDefinition, with_split
from shoal.features.connectors.mqtt.mapping import Mapping
from shoal.features.connectors.mqtt.packets import Message
from shoal.model.encoding.strict_json import check_json
from shoal.types import Limits

SECOND = 1_800_000_000
BY_ID = "lab/{data.values.*.id}"


def mapping_of(limits=None, **options):
    return Mapping("home", with_split(InputDefinition("mqtt://h", ("#",), **options)), limits or Limits())


def split(sent, stream_template=BY_ID, **options):
    payload = sent if isinstance(sent, bytes) else json.dumps(sent).encode()
    message = Message(b"gw", payload, len(payload))
    mapping = mapping_of(stream_template=stream_template, **options)
    ids = (number.to_bytes(16) for number in count())
    whole = mapping.event_of(message, next(ids), SECOND * 10**6)
    return mapping.split(message, whole, lambda: next(ids), SECOND * 10**6).events


def stored(events):
    return [(each.stream_id, json.loads(each.event.data)) for each in events]


def seconds(events):
    return [each.event.occurred_us and each.event.occurred_us / 10**6 - SECOND for each in events]


def test_an_item_is_the_data_of_its_event_beside_the_rest_of_the_message():
    first = {"id": "a", "v": 1.5, "q": False, "t": SECOND + 0.25}
    second = {"id": "b", "t": SECOND + 2}
    events = split({"v": 9, "values": [first, second], "id": "gw"}, time_field="values.*.t")
    rest = {"mqtt": {"v": 9, "id": "gw"}}
    assert stored(events) == [("lab/a", first | rest), ("lab/b", second | rest)]
    assert seconds(events) == [0.25, 2]
    assert len({each.event.event_id for each in events}) == 2
    assert {(each.event.metadata, each.warning) for each in events} == {(b'{"topic":"gw"}', None)}


def test_an_inner_item_has_the_time_and_the_fields_of_its_outer_item():
    updates = [
        {"at": SECOND + 1, "values": [{"path": "a"}, {"path": "b"}]},
        {"at": SECOND + 2, "meta": [1]},
        {"at": SECOND + 3, "values": [{"path": "a"}]},
    ]
    events = split(
        {"boat": "x", "updates": updates},
        "{data.boat}/{data.updates.*.values.*.path}",
        time_field="updates.*.at",
    )
    assert stored(events) == [
        ("x/a", {"path": "a", "mqtt": {"boat": "x", "updates": {"at": SECOND + 1}}}),
        ("x/b", {"path": "b", "mqtt": {"boat": "x", "updates": {"at": SECOND + 1}}}),
        ("home/gw", {"at": SECOND + 2, "meta": [1], "mqtt": {"boat": "x"}}),
        ("x/a", {"path": "a", "mqtt": {"boat": "x", "updates": {"at": SECOND + 3}}}),
    ]
    assert seconds(events) == [1, 1, 2, 3]


@pytest.mark.parametrize(
    ("field", "sent", "data"),
    [
        ("*.id", [{"id": "a"}], {"id": "a"}),
        ("value.*.id", [{"id": "a"}], {"id": "a"}),
        ("*.*.id", [[{"id": "a"}]], {"id": "a"}),
        ("/x.y/*/id", {"x.y": [{"id": "a"}]}, {"id": "a"}),
        ("d.tags.*.tag.name", {"d": {"tags": [{"tag.name": "a"}]}}, {"tag.name": "a"}),
        ("rows.*.0", {"rows": [["a", 2]]}, {"value": ["a", 2]}),
        ("rows.*", {"rows": ["a"]}, {"value": "a"}),
        ("rows.1.*.id", {"rows": [5, [{"id": "a"}]]}, {"id": "a", "mqtt": {"rows": [5, None]}}),
        (
            "l.*.id",
            {"n": 1, "l": [{"id": "a", "mqtt": 2}]},
            {"value": {"id": "a", "mqtt": 2}, "mqtt": {"n": 1}},
        ),
    ],
)
def test_a_list_may_be_anywhere(field, sent, data):
    assert stored(split(sent, f"lab/{{data.{field}}}")) == [("lab/a", data)]


@pytest.mark.parametrize(
    ("name", "level"),
    [
        ("ns=2;s=Line 1/Oven", "ns=2;s=Line 1%2FOven"),
        ("Channel1.Device1.Tag", "Channel1.Device1.Tag"),
        ("Kühl {topic} *", "Kühl {topic} *"),
        (0, "0"),
        (4.5, "4.5"),
    ],
)
def test_an_item_may_have_any_printable_name(name, level):
    (event,) = split({"values": [{"id": name}]}, "{name}/{topic}/{data.values.*.id}")
    assert (event.stream_id, event.warning) == (f"home/gw/{level}", None)


def test_numbers_keep_all_their_digits():
    (event,) = split(b'{"n":0.10,"values":[{"id":1,"v":0.12345678901234567890123,"c":18446744073709551617}]}')
    assert (
        event.event.data
        == b'{"id":1,"v":0.12345678901234567890123,"c":18446744073709551617,"mqtt":{"n":0.10}}'
    )


def test_the_time_field_or_the_type_alone_can_split():
    sent = {"id": "x", "values": [{"t": SECOND + 1, "kind": "a"}, {"t": "soon"}, {"kind": "b"}]}
    timed = split(sent, "lab/{data.id}", time_field="values.*.t")
    assert ({each.stream_id for each in timed}, seconds(timed)) == ({"lab/x"}, [1, None, None])
    assert "'soon' is not" in timed[1].warning
    typed = split(sent, None, type_template="{1}.{data.values.*.kind}")
    assert [(each.event.event_type, bool(each.warning)) for each in typed] == [
        ("gw.a", False),
        ("message", True),
        ("gw.b", False),
    ]


@pytest.mark.parametrize(
    "item", [7, None, "a", [], {}, *({"id": each} for each in (None, "", {}, "$all", "..", "a\n", "x" * 513))]
)
def test_an_unusable_item_goes_alone_to_the_topics_stream_with_a_warning(item):
    events = split({"values": [{"id": "a"}, item, {"id": "b"}]}, "{data.values.*.id}")
    assert stored(events)[1] == ("home/gw", item if isinstance(item, dict) else {"value": item})
    assert [(each.stream_id, bool(each.warning)) for each in events] == [
        ("a", False),
        ("home/gw", True),
        ("b", False),
    ]


@pytest.mark.parametrize("sent", [{"values": [], "n": 1}, {"values": None}, {"values": "ab"}, {"n": 1}, {}])
def test_a_message_without_items_stays_whole(sent):
    events = split(sent)
    assert (stored(events), events[0].warning) == ([("home/gw", sent)], None)


def test_bytes_stay_whole():
    assert [each.event.data for each in split(b"\xff\0")] == [b"\xff\0"]


@pytest.mark.parametrize(
    ("sent", "options", "reason"),
    [
        ({"values": [{"id": 1}] * 2_001}, {}, "more than 2,000 items"),
        ({"values": {"id": 1}}, {}, "values is an object"),
        ({"n": json.loads("[" * 63 + "]" * 63), "values": [{"id": 1}]}, {}, "nested too deeply"),
        ({"n": "x" * 60, "values": [1]}, {"limits": Limits(event_bytes=100)}, "more than 100 bytes"),
    ],
)
def test_a_message_that_cannot_be_split_stays_whole_with_a_warning(sent, options, reason):
    events = split(sent, **options)
    assert stored(events) == [("home/gw", sent)]
    assert events[0].warning.startswith("stored whole")
    assert reason in events[0].warning


def test_the_limit_counts_the_items_of_all_inner_lists():
    assert [len(split([[1] * 1_000] * 2 + more, "{data.*.*}")) for more in ([], [[1]])] == [2_000, 1]


def test_a_large_envelope_is_not_multiplied_without_limit():
    tracemalloc.start()
    try:
        (event,) = split({"photo": "x" * 200_000, "values": [{"id": 1}] * 1_000})
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert event.warning.startswith("stored whole")
    assert peak_bytes < 20_000_000


@pytest.mark.parametrize(
    ("options", "pointer"),
    [
        ({"stream_template": BY_ID, "time_field": "times.*"}, "/time_field"),
        ({"stream_template": "{data.a.*.b.*}", "type_template": "{data.a.*.c.*}"}, "/type_template"),
        ({"stream_template": "{data.a.*}{data.b.*}"}, "/stream_template"),
    ],
)
def test_two_different_lists_are_refused(options, pointer):
    with pytest.raises(InvalidRequest, match="different lists") as refused:
        mapping_of(**options)
    assert refused.value.pointer == pointer


@pytest.mark.parametrize("options", [{"stream_template": "a.*.b/{data.x*}"}, {"time_field": "/a.*.b"}])
def test_a_star_that_is_no_step_of_a_path_splits_nothing(options):
    assert not with_split(InputDefinition("mqtt://h", split=True, **options)).split


def test_every_value_of_any_message_is_in_a_valid_event():
    chance = random.Random(1)
    numbers = count(100_000)

    def anything(depth):
        kind = chance.randrange(5) if depth else 0
        if kind in {1, 2}:
            return [anything(depth - 1) for _ in range(chance.randrange(4))]
        keys = chance.sample(["a", "a", "0", "*", "id", "mqtt", "value"], chance.randrange(5))
        return {key: anything(depth - 1) for key in keys} if kind else next(numbers)

    were_split = 0
    for _ in range(1_000):
        first = next(numbers)
        sent = anything(4)
        field = chance.choice(["*.id", "a.*.id", "*.a.*", "*.*.id", "a.0.*", "*.0.*.id", "mqtt.*.value.*"])
        events = split(sent, f"lab/{{data.{field}}}")
        text = json.dumps([check_json(each.event.data, Limits()) for each in events])
        assert all(str(each) in text for each in range(first, next(numbers)) if str(each) in json.dumps(sent))
        were_split += len(events) > 1
    assert were_split > 100
