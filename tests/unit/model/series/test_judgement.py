"""Which readings are usable, doubtful or failed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.series.extraction import Batch
from shoal.model.series.flags import FLAGS, flag_of
from shoal.model.series.judgement import FieldRules, judge
from shoal.model.series.quantities import quantity_called, quantity_named
from shoal.model.series.roll_ups import column
from shoal.model.series.series import Fields, field_path, number_in, value_at
from shoal.sensors import well_known
from tests.support.roll_up_events import event, rolled_up

NO_LINK = 0x80310000
OVERFLOW = 2**32 - 1


def state(field, data, stream="s", event_type="message"):
    path = field_path(field, "field")
    quantity = FieldRules().quantity(stream, event_type, path)
    return judge(number_in(value_at(data, path)), flag_of(data, path), quantity).state


@pytest.mark.parametrize(
    ("expected", "field", "value"),
    [
        *(("failed", "temperature", each) for each in (-127, "-127.00", -9999, -3276.8, -327.68, OVERFLOW)),
        *(
            ("failed", each, -127)
            for each in ("tC", "tempf", "outTemp", "temp_water", "temp2", "Temperatur", "ds18b20_1")
        ),
        *(("failed", each, -9999) for each in ("humidity", "co2", "pm25", "wind_speed", "wind_dir_deg")),
        *(("failed", each, OVERFLOW) for each in ("power", "apower", "energy_kwh", "voltage", "lux")),
        *(
            ("usable", "temperature", each)
            for each in (-126.9, -150, -196, -999, -1800, -8000, 85, 32767, 65535)
        ),
        *(
            ("usable", each, -127)
            for each in ("rssi", "power", "current", "temp_offset", "temperature_delta")
        ),
        *(("usable", each, -9999) for each in ("power", "wind_power", "amount_cents")),
        ("usable", "bytes", OVERFLOW),
        *(
            ("doubtful", each, -127)
            for each in ("t", "value", "amount_cents", "attempts", "template", "tempo")
        ),
    ],
)
def test_a_code_fails_only_in_a_quantity_that_has_it(expected, field, value):
    assert state(field, {field: value}) == expected


@pytest.mark.parametrize(
    ("expected", "stream", "event_type"),
    [
        ("failed", "home/attic/temperature", "message"),
        ("failed", "home/attic/sensor/probe_temperature/state", "message"),
        ("failed", "°C,domain=sensor,entity_id=attic", "message"),
        ("failed", "state,domain=sensor,entity_id=attic_temperature", "state"),
        ("failed", "probe-7", "temperature"),
        ("usable", "temperature-logger/rssi", "message"),
        ("usable", "power,room=temp", "power"),
        ("doubtful", "till", "booked"),
    ],
)
def test_a_bare_value_goes_by_its_stream_or_its_type(expected, stream, event_type):
    assert state("value", {"value": -127}, stream, event_type) == expected


def test_every_quantity_of_the_page_is_well_known_here():
    names = [name for name, known in well_known.NUMBERS.items() if known.rank < well_known.MEASUREMENT - 10]
    assert [name for name in names if quantity_called(name) is None] == []
    for name in names:
        is_temperature = well_known.NUMBERS[name].label in {"Temperature", "Dew point"}
        assert (-127 in quantity_called(name).codes) == is_temperature, name


@pytest.mark.parametrize(
    ("is_direction", "field"),
    [
        *(
            (True, each)
            for each in ("wind_dir_deg", "winddir", "windDirection", "wind.deg", "wind_bearing", "heading")
        ),
        *(
            (True, each)
            for each in ("courseOverGroundTrue", "angleApparent", "winddir_avg10m", "sun.azimuth")
        ),
        *(
            (False, each)
            for each in ("angle", "valve_angle", "bearing_temp", "bearing_1", "wind_avg_m_s", "dir")
        ),
    ],
)
def test_a_direction_is_known_by_its_name(is_direction, field):
    assert quantity_named("s", "message", field_path(field, "field")).is_direction == is_direction


@pytest.mark.parametrize(
    ("expected", "field", "data"),
    [
        ("failed", "v", {"v": 0, "q": False}),
        ("failed", "v", {"id": "tag", "q": False, "t": 1}),
        ("failed", "vals.0.val", {"vals": [{"val": 0, "qc": 0}]}),
        ("failed", "val", {"id": "1", "qc": 0}),
        ("failed", "value", {"name": "F1", "error": 3002}),
        ("failed", "Value", {"Value": "5", "QualityCode": "BAD"}),
        ("failed", "value", {"value": 5, "quality": -2147483126}),
        ("failed", "value", {"value": 5, "quality": 'Error_Configuration("no such tag")'}),
        ("failed", "value.doubleValue", {"value": {"doubleValue": 5}, "quality": "BAD"}),
        ("failed", "Value.Value", {"Value": {"Value": 5, "StatusCode": {"Symbol": "BadTimeout"}}}),
        ("failed", "F.Value.Body", {"F": {"StatusCode": {"Code": NO_LINK}}}),
        ("failed", "F.Value.Body", {"F": {"Value": None, "StatusCode": NO_LINK}}),
        ("failed", "level", {"level": 5, "StatusCode": "UncertainNoCommunicationLastUsableValue"}),
        ("failed", "level", {"level": 5, "statusCode": {"value": 0x40900000}}),
        ("failed", "level", {"level": 5, "status": "Bad_SensorFailure"}),
        ("failed", "level", {"level": 5, "status": NO_LINK - 2**32}),
        ("failed", "level", {"level": 5, "StatusCode": "Bad"}),
        ("failed", "level", {"Quality": "The source is away. StatusBadNoCommunication (0x80310000)"}),
        ("doubtful", "pm25", {"pm25": 180, "quality": "bad"}),
        ("doubtful", "pm25", {"pm25": 180, "status": "Bad"}),
        ("doubtful", "level", {"level": 5, "q": False}),
        ("doubtful", "ms", {"ms": 5, "status": "BadPassword"}),
        ("doubtful", "ms", {"ms": 5, "status": 0x80070005}),
        ("usable", "value", {"value": 5, "status": "BadRequest"}),
        ("usable", "value", {"value": 5, "status": -1, "StatusCode": 0x40000000, "quality": 0, "q": 0}),
        ("usable", "value", {"name": "pid", "value": 5, "error": 2, "qc": 0}),
        ("usable", "level", {"pressure": 0, "StatusCode": NO_LINK}),
        ("usable", "value", {"v": 0, "q": False}),
        ("usable", "a.b", {"a": {"b": 5}, "status": "BadTimeout"}),
        ("usable", "StatusCode", {"Value": 5, "StatusCode": NO_LINK}),
    ],
)
def test_a_flag_fails_a_reading_only_if_it_is_certainly_about_that(expected, field, data):
    assert state(field, data) == expected


KEYS = st.sampled_from([*FLAGS, "v", "val", "value", "Value", "name", "id", "Code", "temp", "a", "a.temp"])
LEAVES = st.sampled_from(
    [None, False, True, 0, 0.0, 5, -127, "-127", NO_LINK, "bad", "Bad", "BadTimeout", "x"]
)
DATA = st.recursive(LEAVES, lambda each: st.dictionaries(KEYS, each, max_size=4) | st.lists(each, max_size=2))


@given(st.lists(DATA, max_size=5), st.sampled_from(["v", "value", "temp", "a.temp", "Value.v", "a.0.val"]))
def test_many_events_at_once_are_judged_like_each_alone(events, field):
    _, failed = Batch(events, ["s"] * 5, ["message"] * 5).column(field_path(field, "field"))
    assert sorted(failed) == [at for at, each in enumerate(events) if state(field, each) == "failed"]


@given(st.lists(DATA, max_size=5), st.sampled_from(["v", "value", "temp", "a.temp", "Value.v", "a.0.val"]))
def test_a_roll_up_keeps_the_readings_that_have_not_failed(events, field):
    path = field_path(field, "field")
    rows, _ = rolled_up([event(at + 1, at, each, "message") for at, each in enumerate(events)])
    kept = [column(row, Fields(path), None) for row in rows]
    sound = [
        each
        for each in events
        if number_in(value_at(each, path)) is not None and state(field, each) != "failed"
    ]
    assert sum(sum(each.counts) for each in kept if each) == len(sound)
