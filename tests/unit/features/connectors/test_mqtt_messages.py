"""Tests for parsing MQTT packets and converting their messages to events, without a network."""

from __future__ import annotations

import itertools
import json
import random
from contextlib import suppress

import pytest
from paho.mqtt.client import topic_matches_sub

from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt.mapping import Mapping
from shoal.features.connectors.mqtt.packets import Message, PacketReader
from shoal.features.connectors.mqtt.redeliveries import Redeliveries
from shoal.features.connectors.mqtt.topics import overlapping, pattern_of, without_covered
from shoal.model.encoding.strict_json import check_json
from shoal.model.time.timestamps import parse_timestamp
from shoal.outbound.attempt import ExchangeFailed
from shoal.types import Limits, timestamp

NOW_US = parse_timestamp("2026-10-25T01:31:00Z", "now")


def mapped(payload, topic=b"a/b", **options):
    mapping = Mapping("home", InputDefinition("mqtt://h", **{"topics": ("#",), **options}), Limits())
    return mapping.event_of(Message(topic, payload, len(payload)), b"i" * 16, NOW_US)


@pytest.mark.parametrize(
    ("payload", "data"),
    [
        (b'{"switch:0": {"apower": 4.5}}', {"switch:0": {"apower": 4.5}}),
        (b'\xef\xbb\xbf{"a":1}\r\n', {"a": 1}),
        (b"21.50", {"value": 21.5}),
        (b"true", {"value": True}),
        (b"ON", {"value": "ON"}),
        (b"None", {"value": "None"}),
        (b"007", {"value": "007"}),
        (b"12e45678", {"value": "12e45678"}),
        (b'"ON"', {"value": "ON"}),
        ("21 °C".encode(), {"value": "21 °C"}),
        (b"[1, NaN]", {"value": [1, None]}),
        (b"nan", {"value": None}),
        (
            b'{"a":NaN,"b":-Infinity,"c":nan,"d":1e999,"NaN":"x \\" inf"}',
            dict.fromkeys("abcd") | {"NaN": 'x " inf'},
        ),
        (b'{"a":1,"a":2}', {"a": 2}),
        (b'{"a":1}\r\n\0\0', {"a": 1}),
        (b"21.5\0", {"value": 21.5}),
        (b'{"unit":"\xb0C","a":nan}\0', {"unit": "°C", "a": None}),
        (b'{"K\xc3\xbcche":"\xb0C"}', {"Küche": "°C"}),
        (b'{"a":', {"value": '{"a":'}),
        (b'{"a":"\\ud800"}', {"value": '{"a":"\\ud800"}'}),
        pytest.param(b"[" * 5000 + b"]" * 5000, {"value": "[" * 5000 + "]" * 5000}, id="deep"),
    ],
)
def test_text_becomes_a_json_object(payload, data):
    stream_id, event, _ = mapped(payload)
    assert (stream_id, event.event_type, event.content_type) == ("home/a/b", "message", None)
    assert check_json(event.data, Limits()) == data


@pytest.mark.parametrize("payload", [b"\xff\xd8\xff\xe0JFIF", b"\0\1\2", bytes(range(256))])
def test_other_bytes_are_stored_as_binary(payload):
    _, event, warning = mapped(payload)
    assert (event.data, event.content_type) == (payload, "application/octet-stream")
    assert "charts and alarms cannot read" in warning


@pytest.mark.parametrize("payload", [b"21 \xb0C", b"ON\0", b"5\0", b"\x1b[0mok", "warm".encode("utf-16")])
def test_text_that_is_stored_as_bytes_has_a_warning(payload):
    _, event, warning = mapped(payload)
    assert event.data == payload
    assert warning.startswith("stored as bytes")


@pytest.mark.parametrize(
    "text",
    [
        "climate,room=barn celsius=4.5,count=3i 1800000000000000000",
        "door open=true",
        'pump state="running" 1800000000',
        "t=-80.2;h=40",
        "21.5,40,1013",
        "2027-01-04 12:00:00;freezer;-80,2\r\n",
        "freezer\t-80.2",
        "t|21|h|40",
        "<reading><celsius>4.5</celsius></reading>",
        "<reading celsius='4.5'/>",
        "21,5",
        "21 °C",
        "230.1 V",
    ],
)
def test_text_with_readings_has_a_remark(text):
    assert "charts and alarms cannot read" in mapped(text.encode()).warning


@pytest.mark.parametrize(
    "text",
    [
        *("21.5", " -3\n", "007", "+5", "1e3", "nan", "ON", "heat_cool", "Error 42", "1_single", "on,off"),
        *("2027-01-04T12:00:00.123+01:00", "12:30", "192.168.1.5", "1.2.3", "a4:c1:38:00:11:22", "aGk="),
        *("Hello, 3 people are at home", "[I][app:100]: Running", '"21.5,40"', '{"value": "a=1"}', "[1, 2]"),
    ],
)
def test_numbers_states_sentences_and_json_have_no_remark(text):
    assert mapped(text.encode()).warning is None


def test_broken_json_has_a_warning_and_a_word_has_none():
    assert "not valid JSON" in mapped(b'{"a":').warning
    assert "not valid JSON" in mapped(b'[ {"a":').warning
    assert mapped(b"ON").warning is mapped(b'{"value":1}').warning is None


@pytest.mark.slow
def test_any_payload_becomes_valid_data():
    chance = random.Random(1)
    pieces = [*(bytes([each]) for each in b'{}[]":,\\ 1-e.\xff\0'), b"NaN", b'"a"', b"\\ud800", b"9" * 400]
    for _ in range(1500):
        payload = b"".join(chance.choices(pieces, k=chance.randint(1, 7)))
        event = mapped(payload).event
        assert event.data == payload if event.content_type else type(check_json(event.data, Limits())) is dict


@pytest.mark.parametrize(
    ("value", "zone", "expected"),
    [
        ("2026-07-01T12:00:00", "Europe/Berlin", "2026-07-01T10:00:00.000000Z"),
        ("2026-10-25T02:30:00", "Europe/Berlin", "2026-10-25T01:30:00.000000Z"),
        ("2026-07-01T12:00:00", "-03:30", "2026-07-01T15:30:00.000000Z"),
        ("2026-07-01T12:00:00+01:00", "Europe/Berlin", "2026-07-01T11:00:00.000000Z"),
        (1782907200.25, None, "2026-07-01T12:00:00.250000Z"),
        (1782907200250, None, "2026-07-01T12:00:00.250000Z"),
        ("1782907200", None, "2026-07-01T12:00:00.000000Z"),
    ],
)
def test_the_time_comes_from_a_nested_field(value, zone, expected):
    payload = json.dumps({"params": {"ts": value}}).encode()
    assert timestamp(mapped(payload, time_field="params.ts", time_zone=zone).event.occurred_us) == expected


@pytest.mark.parametrize(
    "value", ["2026-07-01T12:00:00", "1970-01-01T00:00:05Z", "0001-01-01T00:00+23:00", "x", 5, True, {}]
)
def test_a_message_with_a_bad_time_is_kept_with_a_warning(value):
    _, event, warning = mapped(json.dumps({"t": value}).encode(), time_field="t")
    assert event.occurred_us is None
    assert "time of arrival" in warning


def test_templates_name_the_stream_and_the_type():
    stream_id, event, _ = mapped(b"1", b"tele/{3}/SENSOR", stream_template="{name}-{2}", type_template="{3}")
    assert (stream_id, event.event_type) == ("home-{3}", "SENSOR")


def test_empty_and_unwanted_messages_are_skipped():
    assert mapped(b"") is mapped(b"1", exclude=("a/#",)) is mapped(b"1", b"$SYS/x") is None
    assert mapped(b"1", b"$SYS/x", topics=("$SYS/#",)).stream_id == "home/$SYS/x"


@pytest.mark.parametrize(
    ("topic", "options", "reason"),
    [
        (b"\xff", {}, "UTF-8"),
        (b"a\0", {}, "NUL"),
        (b"x" * 600, {}, "at most 512"),
        (b"a/$all", {"stream_template": "{2}"}, "only the store"),
        (b"a", {"type_template": "{2}"}, "no level 2"),
        (b"a", {"max_message_bytes": 1}, "has 2 bytes"),
    ],
)
def test_a_message_that_cannot_be_stored_has_a_reason(topic, options, reason):
    with pytest.raises(InvalidRequest, match=reason):
        mapped(b"12", topic, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"topics": ("a/#/b",)},
        {"exclude": ("a+",)},
        {"stream_template": "{topik}"},
        {"stream_template": "${topic}"},
        {"type_template": "{"},
        {"time_zone": "UTC"},
        {"time_zone": "../Mars", "time_field": "t"},
    ],
)
def test_wrong_options_are_refused(options):
    with pytest.raises(InvalidRequest) as refused:
        mapped(b"", **options)
    assert refused.value.pointer.startswith(f"/{next(iter(options))}")


def test_the_subscriptions_match_exactly_the_wanted_topics():
    chance = random.Random(2)
    topics = ["/".join(levels) for n in (1, 2, 3) for levels in itertools.product(["a", "b", "$s"], repeat=n)]
    for _ in range(60):
        filters = [
            "/".join([*chance.choices(["a", "b", "+", "$s"], k=chance.randint(0, 2)), chance.choice("ab+#")])
            for _ in range(3)
        ]
        subscribed, pattern = without_covered(filters), pattern_of(filters)
        for topic in topics:
            wanted = any(topic_matches_sub(each, topic) for each in filters)
            assert bool(pattern.fullmatch(topic)) == wanted
            matching = {each for each in subscribed if topic_matches_sub(each, topic)}
            assert bool(matching) == wanted
            assert len(matching) <= 1 or matching <= {*overlapping(subscribed)}
    assert without_covered(["a/b", "a/+", "a/#", "a", "+/b", "+/b"]) == ["a/#", "+/b"]


def test_subscription_ids_are_found_among_other_properties():
    properties = b"\x01\x0b\x26\0\1\x0b\0\1\x0b\x0b\x81\1\x03\0\1\x0b\x0b\7"
    body = b"\0\1t" + bytes([len(properties)]) + properties + b"x"
    (message,) = PacketReader(10, has_properties=True).feed(bytes([0x30, len(body)]) + body)
    assert (message.subscription_ids, message.payload) == ((129, 7), b"x")


def test_an_oversized_message_is_cut_however_the_bytes_arrive():
    small = b"\x3b\x09\0\1t\0\7\2\1\0x"
    stream = small + b"\x30\x84\x80\x10\0\1u\0" + b"y" * (1 << 18) + b"\xd0\0" + small
    chance = random.Random(3)
    for _ in range(20):
        reader = PacketReader(10, has_properties=True)
        cuts = sorted([0, len(stream), *chance.sample(range(20), 3), *chance.sample(range(len(stream)), 3)])
        first, large, ping, last = (
            each for a, b in itertools.pairwise(cuts) for each in reader.feed(stream[a:b])
        )
        assert first == last == Message(b"t", b"x", 1, 7, dup=True, retained=True)
        assert (large.size, ping) == (1 << 18, b"\xd0\0")
        assert len(large.payload) < large.size


def test_arbitrary_bytes_never_give_more_than_they_contain():
    chance = random.Random(4)
    for _ in range(2000):
        received = bytes(chance.choices(b"\0\1\2\4\x30\x32\x80\xff", k=12))
        with suppress(ExchangeFailed):
            packets = PacketReader(10, has_properties=True).feed(received)
            assert all(each.size == len(each.payload) < 12 for each in packets if isinstance(each, Message))


@pytest.mark.parametrize(
    ("stored", "sent", "repeats"),
    [
        ([5, 6], [(5, True, b"ON"), (6, True, b"ON"), (7, True, b"ON")], [True, True, False]),
        ([5, 6], [(5, False, b"ON"), (6, True, b"ON")], [False, False]),
        ([5], [(5, True, b"OFF")], [False]),
        ([1, 2], [(1, True, b"ON"), (2, True, b"ON")], [False, False]),
        ([1, 2, 1], [(2, True, b"ON")], [False]),
    ],
)
def test_a_redelivery_is_dropped_only_if_it_cannot_be_a_new_message(stored, sent, repeats):
    before = Redeliveries({})
    for packet_id in stored:
        before.is_repeat(Message(b"t", b"ON", 2, packet_id))
        before.end_batch()
    after = Redeliveries(before.recent)
    assert [after.is_repeat(Message(b"t", data, 2, number, dup)) for number, dup, data in sent] == repeats


@pytest.mark.parametrize(
    ("earlier", "repeated", "stored"),
    [
        (["1a 2b 3c"], "1a 2b 3c 4d", "ad"),
        (["1a 2b 3a"], "1a 2b 3a", "a"),
        (["1a 2a 3b"], "1a 2a 3b", "aa"),
        (["1a", "2b", "3c", "4d", "5e"], "1a 2b 3c 4d 5e", "a"),
        (["65534a 65535b 1c 2d"], "65534a 65535b 1c 2d 3e", "ce"),
        (["1a 2b", "1a 2b"], "1a 2b", "ab"),
        (["1a 2b 3c"], "1a 2b 3x", "abx"),
        (["1a 2b"], "1x 2b", "xb"),
    ],
)
def test_repeats_after_packet_id_1_are_dropped_unless_the_broker_reuses_ids(earlier, repeated, stored):
    def new_in(batch, redeliveries, *, dup):
        messages = [Message(b"t", each[-1].encode(), 1, int(each[:-1]), dup) for each in batch.split()]
        redeliveries.begin_batch(messages)
        new = [each.payload.decode() for each in messages if not redeliveries.is_repeat(each)]
        redeliveries.end_batch()
        return "".join(new)

    before = Redeliveries({})
    for batch in earlier:
        new_in(batch, before, dup=False)
    assert new_in(repeated, Redeliveries(before.recent), dup=True) == stored


@pytest.mark.parametrize(
    ("value", "stream", "warns"),
    [
        (0, "0", False),
        (2**70, str(2**70), False),
        (1.5, "1.5", False),
        (False, "false", False),
        ("SCM+ Küche #1", "SCM+ Küche #1", False),
        ("Temperature/Rain", "Temperature%2FRain", False),
        ("{topic}", "{topic}", False),
        *((missing, "home/a/b", False) for missing in (None, "", [1], {"a": 1})),
        *((wrong, "home/a/b", True) for wrong in ("$alarms", "..", "x" * 513, "a\0", "a\n", "\x1b[2J")),
    ],
)
def test_a_field_names_the_stream_or_else_the_topic_does(value, stream, warns):
    found = mapped(json.dumps({"on": [{"id": value}]}).encode(), stream_template="{data.on.0.id}")
    assert (found.stream_id, found.warning is not None) == (stream, warns)


@pytest.mark.parametrize("payload", [b'{"model": "a"}', b'{"id": 1}', b"online", b"\xff\x00\x01"])
def test_a_message_needs_all_fields_of_the_template(payload):
    assert mapped(payload, stream_template="{2}/{data.model}-{data.id}").stream_id == "home/a/b"


@pytest.mark.parametrize(
    "options",
    [
        {"type_template": "{data.id}"},
        *(
            {"stream_template": each}
            for each in ("{data}", "{data.}", "{data.id", "{{data.id}}", "${data.id}")
        ),
    ],
)
def test_a_template_with_a_wrong_field_is_refused(options):
    with pytest.raises(InvalidRequest) as refused:
        mapped(b"1", **options)
    assert refused.value.pointer[1:] in options
