"""The server, the client and the command line agree on the fields of an event."""

from __future__ import annotations

from uuid import UUID

import msgspec
import pytest

from shoal.model import event_json
from shoal.model.event_json import ReadEvent, ReadSnapshot, RecordedEvent, SavedSnapshot
from shoal.types import JSON, Event


@pytest.mark.parametrize(("written", "read"), [(RecordedEvent, ReadEvent), (SavedSnapshot, ReadSnapshot)])
def test_the_client_reads_every_field_but_the_one_that_it_computes(written, read):
    assert set(written.__struct_fields__) == {*read.__struct_fields__, "timestamp"}


@pytest.mark.parametrize(
    "payload",
    [
        {"data": {"celsius": 21.5}, "data_content_type": JSON},
        {"data_base64": "AP/+", "data_content_type": "image/png"},
    ],
)
def test_a_decoded_event_is_encoded_and_printed_unchanged(payload):
    sent = payload | {
        "stream_id": "greenhouse",
        "version": 3,
        "position": 7,
        "epoch_us": 2_000_001,
        "timestamp": "1970-01-01T00:00:02.000001Z",
        "clock_time": "1970-01-01T00:00:01.000001Z",
        "event_id": "reading-3",
        "event_type": "measured",
        "tags": ["north"],
        "metadata": {"sensor": 2},
        "metadata_content_type": JSON,
    }
    event = msgspec.json.decode(msgspec.json.encode(sent), type=ReadEvent).event()
    for shown in (event_json.event(event, JSON), event_json.event_fields(event)):
        assert msgspec.json.decode(msgspec.json.encode(shown)) == sent


@pytest.mark.parametrize("clock_us", [None, 2_000_001])
def test_an_event_without_optional_parts_has_empty_fields_and_is_read_back_without_them(clock_us):
    event_id = UUID("01234567-89ab-7def-8123-456789abcdef")
    stored = Event("greenhouse", 3, 7, event_id.bytes, "measured", 2_000_001, b"21.50", clock_raw=clock_us)
    text = msgspec.json.encode(event_json.event(stored, JSON))
    fields = msgspec.json.decode(text)
    assert (fields["tags"], fields["metadata"], "clock_time" in fields) == ([], {}, False)
    expected = Event("greenhouse", 3, 7, str(event_id), "measured", 2_000_001, b"21.50")
    assert msgspec.json.decode(text, type=ReadEvent).event() == expected


def test_an_event_without_a_clock_time_keeps_its_metadata_and_tags():
    stored = Event(
        "greenhouse", 3, 7, "id", "measured", 1, b"1", metadata_raw=b'{"a":1}', tags_raw=b'["north"]'
    )
    text = msgspec.json.encode(event_json.event(stored, JSON))
    assert msgspec.json.decode(text, type=ReadEvent).event() == stored
