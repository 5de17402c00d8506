"""The server, the client and the command line agree on the fields of an event."""

from __future__ import annotations

import msgspec
import pytest

from shoal.model import event_json
from shoal.model.event_json import ReadEvent, ReadSnapshot, RecordedEvent, SavedSnapshot
from shoal.types import JSON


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
