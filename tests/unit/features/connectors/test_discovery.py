"""What the inventory learns from the messages of Home Assistant's discovery, Zigbee2MQTT, Tasmota and Shelly."""

import json
import time

import pytest
from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery import inventory as limits
from shoal.features.connectors.mqtt.discovery.inventory import Inventory
from shoal.features.connectors.mqtt.discovery.named_topics import MAX_MATCHES
from shoal.features.connectors.mqtt.discovery.rules import FILTERS
from shoal.features.connectors.mqtt.discovery.zigbee2mqtt import MAX_DEVICES
from shoal.features.connectors.mqtt.topics import pattern_of
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.descriptions.types import FieldDescription as Field
from tools.simulated_home.house import Home as SimulatedHome

SENSOR = "homeassistant/sensor/shed/air/config"
LIST = "zigbee2mqtt/bridge/devices"
TASMOTA = "tasmota/discovery/A0B1C2D3E4F5/config"


class Home(Inventory):
    """An inventory that gets only the messages that a broker would send to it."""

    def publish(self, topic, message, *, refused=None):
        """Return whether the message is stored."""
        payload = message if isinstance(message, bytes) else json.dumps(message).encode()
        if not pattern_of([*FILTERS, *self.filters()]).fullmatch(topic):
            return False
        reasons = self.read(topic, payload)
        assert [refused in each for each in reasons] == [True] if refused else not reasons, reasons
        return self.stores(topic, payload)

    def shown(self, topic):
        found = [each for _, descriptions in sorted(self.sources().items()) for each in descriptions]
        return DescriptionIndex(found, {}).described(topic)


@pytest.fixture
def home():
    return Home()


def expose(name, kind="numeric", access=1, **more):
    return {"type": kind, "name": name, "property": name, "access": access} | more


def zigbee(name, *exposes, **more):
    device = {"friendly_name": name, "ieee_address": "0x00124b00aa", "type": "EndDevice"}
    return device | {"definition": {"exposes": exposes}} | more


def tasmota(**more):
    return {
        "dn": "Washer", "fn": ["Washer", None], "hn": "washer-1269", "mac": "A0B1C2D3E4F5", "t": "washer",
        "state": ["OFF", "ON", "TOGGLE", "HOLD"], "ft": "%prefix%/%topic%/", "tp": ["cmnd", "stat", "tele"],
        "rl": [1, 0, 0], "ver": 1,
    } | more  # fmt: skip


@pytest.mark.parametrize("source", [SENSOR, "homeassistant/sensor/shed_PM2.5/config"])
@pytest.mark.parametrize(("base", "topic"), [("shed", "~/gas"), ("gas", "shed/~"), ("shed/", "~gas")])
def test_an_abbreviated_entity_describes_its_topic(home, source, base, topic):
    entity = {"~": base, "stat_t": topic, "name": "Gas used", "unit_of_meas": "m³", "dev_cla": "gas"}
    device = {"ids": "a1", "name": "Meter", "sa": "Shed"}
    assert not home.publish(source, entity | {"stat_cla": "total_increasing", "dev": device})
    shown = home.shown("shed/gas")
    assert (shown.device_name, shown.group) == ("Meter", "Shed")
    assert shown.fields == {"value": Field("Gas used", "m³", "gas", counter=True)}
    assert home.publish("shed/gas", b"12.5")
    assert home.counts() == (1, 1)


def test_a_description_changes_and_goes_but_a_repetition_changes_nothing(home):
    home.publish(SENSOR, {"stat_t": "shed/a"})
    assert home.changes().filters
    home.publish(SENSOR, {"state_topic": "shed/a", "sw": "2"})
    assert home.changes() == ({}, False)
    home.publish(SENSOR, {"stat_t": "shed/a", "name": "Air"})
    assert home.changes() == (home.sources(), False)
    home.publish(SENSOR, {"stat_t": "shed/b"})
    assert home.filters() == ["shed/b"]
    home.publish(SENSOR, b"")
    assert home.changes() == ({SENSOR: []}, True)
    assert home.filters() == []


def test_a_shared_topic_stays_until_its_last_entity_goes(home):
    for name in "ab":
        home.publish(
            f"homeassistant/sensor/{name}/config", {"stat_t": "s", "val_tpl": f"{{{{value_json.{name}}}}}"}
        )
    home.publish("homeassistant/sensor/a/config", b"")
    assert home.publish("s", {"b": 1})
    assert [*home.shown("s").fields] == ["b"]


def test_components_inherit_from_their_device_and_can_be_removed(home):
    components = {
        "t": {"p": "sensor", "val_tpl": "{{ value_json.t }}", "unit_of_meas": "°C"},
        "r": {"platform": "sensor", "stat_t": "~/rssi", "ent_cat": "diagnostic"},
        "b": {"p": "button", "cmd_t": "~/restart"},
    }
    device = {"~": "pond", "stat_t": "~/state", "dev": {"ids": ["p"], "name": "Pond"}, "o": {"name": "x"}}
    home.publish("homeassistant/device/pond/config", device | {"cmps": components})
    assert home.filters() == ["pond/rssi", "pond/state"]
    assert home.shown("pond/state").fields == {"t": Field(unit="°C")}
    assert home.shown("pond/rssi").fields["value"].diagnostic
    home.publish("homeassistant/device/pond/config", device | {"cmps": components | {"t": {"p": "sensor"}}})
    assert home.filters() == ["pond/rssi"]


def test_a_migration_leaves_no_gap(home):
    home.publish(SENSOR, {"stat_t": "s"})
    home.changes()
    home.publish(SENSOR, {"migrate_discovery": True})
    home.publish("homeassistant/device/shed/config", {"cmps": {"air": {"p": "sensor", "stat_t": "s"}}})
    home.publish(SENSOR, b"")
    assert not home.changes().filters
    assert home.publish("s", 1)


@pytest.mark.parametrize("order", [1, -1])
def test_a_button_can_name_the_device_of_a_sensor(home, order):
    messages = [
        (SENSOR, {"stat_t": "s", "name": None, "dev": {"ids": ["a1"]}}),
        (
            "homeassistant/button/b/config",
            {"cmd_t": "c", "dev": {"ids": "a1", "name": "Pump", "sa": "Cellar"}},
        ),
    ]
    for message in messages[::order]:
        home.publish(*message)
    assert (home.shown("s").device_name, home.shown("s").group, home.filters()) == ("Pump", "Cellar", ["s"])


@pytest.mark.parametrize(
    ("platform", "entity", "fields"),
    [
        ("sensor", {"name": "Shed humidity", "dev": {"name": "Shed"}}, {"value": Field("Humidity")}),
        ("sensor", {"name": "", "unit_of_meas": " "}, {"value": Field()}),
        ("sensor", {"name": "A\x1b\u202e\nb", "unit_of_meas": 5, "dev": []}, {"value": Field("A b")}),
        ("sensor", {"name": "node_7_air_flow", "dev": {"name": "node_7"}}, {"value": Field("Air flow")}),
        ("sensor", {"name": "Shedding", "dev": {"name": "Shed"}}, {"value": Field("Shedding")}),
        ("sensor", {"dev_cla": "power", "unit_of_meas": "kWh"}, {"value": Field(None, "kWh", "energy")}),
        ("sensor", {"en": False}, {"value": Field(diagnostic=True)}),
        (
            "sensor",
            {"stat_cla": "total", "dev_cla": "monetary"},
            {"value": Field(quantity="monetary", counter=False, resets=False)},
        ),
        (
            "sensor",
            {"stat_cla": "total", "dev_cla": "energy"},
            {"value": Field(quantity="energy", counter=True, resets=False)},
        ),
        (
            "sensor",
            {"stat_cla": "total", "dev_cla": "energy", "lrst_val_tpl": "{{ value_json.since }}"},
            {"value": Field(quantity="energy", counter=True)},
        ),
        ("sensor", {"stat_cla": "measurement_angle"}, {"value": Field(counter=False, direction=True)}),
        ("sensor", {"val_tpl": "{{ value_json.e / 1000 }}", "unit_of_meas": "kWh"}, {"e": Field(unit="")}),
        ("sensor", {"val_tpl": "{{ value * 99 }}", "dev_cla": "battery"}, {"value": Field(None, "", None, True)}),
        ("binary_sensor", {"dev_cla": "motion"}, {"value": Field(quantity="motion", on="ON", off="OFF")}),
        ("binary_sensor", {"pl_on": 1, "pl_off": 0}, {"value": Field(on="1", off="0")}),
        ("binary_sensor", {"val_tpl": "{{ value_json.v > 3 }}", "dev_cla": "door"}, {"v": Field(unit="")}),
        (
            "binary_sensor",
            {"val_tpl": "{{ value_json.contact }}", "dev_cla": "door", "pl_on": False, "pl_off": "True"},
            {"contact": Field(quantity="door", on="false", off="true")},
        ),
        ("switch", {"pl_on": "go", "stat_on": "running"}, {"value": Field(quantity="switch", on="running", off="OFF")}),
        ("light", {"schema": "json", "name": None}, {"state": Field(quantity="switch", on="ON", off="OFF")}),
        ("humidifier", {"stat_t": "t", "curr_hum_t": "s"}, {"value": Field("Humidity", "%", "humidity", False)}),
        ("cover", {"stat_clsd": "CLOSE"}, {"value": Field(words={"open": "open", "CLOSE": "closed"})}),
        (
            "climate",
            {"curr_temp_t": "s", "val_tpl": "{{ value_json.now }}", "temp_unit": "C"},
            {"now": Field("Temperature", "°C", "temperature", False)},
        ),
    ],
)  # fmt: skip
def test_an_entity_describes_its_field(home, platform, entity, fields):
    home.publish(f"homeassistant/{platform}/x/config", {"stat_t": "s"} | entity)
    assert home.shown("s").fields == fields


@pytest.mark.parametrize("together", [False, True])
def test_a_disabled_or_calculated_copy_does_not_spoil_a_value(home, together):
    entities = {
        "a": {"p": "sensor", "stat_t": "s", "val_tpl": "{{ value_json.t * 1.8 + 32 }}", "unit_of_meas": "°F"},
        "b": {"p": "sensor", "stat_t": "s", "val_tpl": "{{ value_json.t }}", "en": False},
        "c": {"p": "climate", "curr_temp_t": "s", "curr_temp_tpl": "{{ value_json.t }}", "temp_unit": "C"},
    }
    if together:
        home.publish("homeassistant/device/d/config", {"cmps": entities})
    else:
        for name, entity in entities.items():
            home.publish(f"homeassistant/{entity['p']}/{name}/config", entity)
    field = home.shown("s").fields["t"]
    assert (field.unit, field.diagnostic) == ("°C", False)


def test_a_unit_in_latin_1_is_read(home):
    home.publish(SENSOR, b'{"stat_t":"s","unit_of_meas":"\xb0C"}\0')
    assert home.shown("s").fields["value"].unit == "°C"


@pytest.mark.parametrize(
    ("platform", "entity"),
    [
        *((each, {"stat_t": "s", "t": "s"}) for each in ("button", "scene", "update", "device_automation", "tag")),
        ("binary_sensor", {"stat_t": "zigbee2mqtt/bridge/state", "val_tpl": "{{ value_json.state }}"}),
        ("sensor", {"stat_t": "upstairs/bridge/info", "val_tpl": "{{ value_json.version }}"}),
        ("binary_sensor", {"stat_t": "shed/status", "pl_on": "online", "pl_off": "offline"}),
        ("sensor", {"~": "shed", "stat_t": "~/alive", "avty": [{"t": "~/alive"}]}),
        *(("sensor", {"stat_t": each}) for each in ("shed/debug", "tele/a/LWT", "a/set", "cmnd/a/POWER", SENSOR, LIST)),
        ("sensor", {"stat_t": "zigbee2mqtt/a/get"}),
    ],
)  # fmt: skip
def test_bridges_commands_logs_and_availability_are_left_out(home, platform, entity):
    home.publish(f"homeassistant/{platform}/x/config", entity)
    assert home.sources() == {}


@pytest.mark.parametrize("topic", ["homeassistant/sensor/shed/state", "shed/temperature/get"])
def test_a_state_topic_that_resembles_a_description_or_a_command_is_stored(home, topic):
    home.publish(SENSOR, {"stat_t": topic})
    assert home.publish(topic, 1)


@pytest.mark.parametrize(
    "topic",
    ["#", "+/#", "a/#", "+", "+/+", "+/+/+/a", "/+", "$SYS/#", "$share/g/a", "homeassistant/+/x", "a+/b", "a/#/b",
     "", "a\0", "a\x85", "a\uffff", "a/" * 40, "é" * 201, 5, ["a"]],
)  # fmt: skip
def test_a_dangerous_state_topic_is_refused(home, topic):
    home.publish(SENSOR, {"stat_t": topic}, refused="topic")
    assert home.filters() == []


@pytest.mark.parametrize(
    "payload", [b"{", b"[]", b"null", b"\xff\0", b'{"a":' * 5000, b" " * 300_000 + b"{}"]
)
def test_a_broken_description_is_reported_and_the_old_one_stays(home, payload):
    home.publish(SENSOR, {"stat_t": "s"})
    home.publish(SENSOR, payload, refused="the description was refused, because")
    assert home.filters() == ["s"]


def test_a_wildcard_brings_a_limited_number_of_topics(home):
    home.publish(SENSOR, {"stat_t": "+/+/BTtoMQTT/A4C138"})
    home.publish("homeassistant/sensor/b/config", {"stat_t": "home/g0/BTtoMQTT/A4C138"})
    assert home.filters() == ["+/+/BTtoMQTT/A4C138"]
    assert home.sources()[SENSOR][0].is_pattern
    assert not home.publish("cmnd/g/BTtoMQTT/A4C138", {})
    assert all(home.publish(f"home/g{n}/BTtoMQTT/A4C138", {}) for n in range(MAX_MATCHES + 1))
    assert not home.publish("home/late/BTtoMQTT/A4C138", {}, refused="matches more than")
    assert home.publish("home/g1/BTtoMQTT/A4C138", {})


@pytest.mark.parametrize(
    ("limit", "topic"),
    [("MAX_DESCRIPTIONS", "s"), ("MAX_TOPICS", "t/{}"), ("MAX_BYTES", "s"), ("MAX_WILDCARDS", "t/+/{}")],
)
def test_a_flood_displaces_nothing_and_leaves_room_for_other_systems(home, monkeypatch, limit, topic):
    monkeypatch.setattr(limits, limit, 1_000 if limit == "MAX_BYTES" else 10)
    home.publish(SENSOR, {"stat_t": "good", "name": "a"})
    flood = [f"homeassistant/sensor/{n}/config" for n in range(50)]
    reasons = [
        home.read(each, json.dumps({"stat_t": topic.format(n)}).encode()) for n, each in enumerate(flood)
    ]
    assert "keeps at most" in reasons[-1][0]
    assert len(home.sources()) < 25
    home.publish(SENSOR, {"stat_t": "good", "name": "b"})
    home.publish(LIST, [zigbee("door")])
    assert home.publish("good", 1)
    assert home.publish("zigbee2mqtt/door", {})
    home.publish(flood[0], b"")
    home.publish("homeassistant/sensor/new/config", {"stat_t": topic.format(0)})


def test_a_description_costs_the_same_however_many_there_are(home):
    def cost(numbers):
        start = time.process_time()
        for n in numbers:
            home.read(f"homeassistant/sensor/{n}/config", b'{"stat_t":"t/%d","dev":{"ids":"d"}}' % n)
            home.changes()
        return time.process_time() - start

    first, _, last = cost(range(200)), cost(range(200, 1_800)), cost(range(1_800, 2_000))
    assert len(home.filters()) == 2_000
    assert last < 4 * first + 0.02


@pytest.mark.parametrize("base", ["zigbee2mqtt", "garage", "home/zigbee"])
@pytest.mark.parametrize("name", ["door", "Küche/Tür 1 ", "a\xa0b", "garden/log"])
def test_the_list_of_zigbee_devices_names_their_topics(home, base, name):
    others = [
        {"friendly_name": "Coordinator", "type": "Coordinator", "supported": True, "definition": None},
        zigbee("off", disabled=True),
        zigbee("unknown", definition=None, supported=False),
    ]
    assert not home.publish(f"{base}/bridge/devices", [*others, zigbee(name)])
    assert home.filters() == sorted([f"{base}/{name}", f"{base}/unknown"])
    assert home.publish(f"{base}/{name}", {})
    home.publish(f"{base}/bridge/devices", [zigbee("renamed")])
    assert home.filters() == [f"{base}/renamed"]


def test_exposes_describe_the_published_fields(home):
    state = expose("state", "binary", 7, property="state_l1", endpoint="l1", value_on="ON", value_off="OFF")
    colour = expose("color_xy", "composite", 7, property="color", features=[expose("x", access=7)])
    exposes = [
        {"type": "switch", "features": [state]},
        {"type": "light", "features": [colour]},
        expose("energy", unit="kWh", label="Energy"),
        expose("gas", "binary", value_on=True, value_off=False),
        expose("linkquality", category="diagnostic"),
        expose("identify", "enum", 2),
    ]
    home.publish(LIST, [zigbee("plug", *exposes)])
    assert home.shown("zigbee2mqtt/plug").fields == {
        "state_l1": Field("State l1", quantity="switch", on="ON", off="OFF"),
        "color.x": Field("X", quantity="x", diagnostic=True),
        "energy": Field("Energy", "kWh", "energy", counter=True),
        "gas": Field("Gas", quantity="gas", on="true", off="false"),
        "linkquality": Field("Linkquality", quantity="linkquality", diagnostic=True),
    }


def test_the_list_and_the_entities_of_a_zigbee_device_merge(home):
    home.publish(LIST, [zigbee("door", expose("contact", "binary", value_on=False, value_off=True))])
    entity = {"state_topic": "zigbee2mqtt/door", "value_template": '{{ value_json["contact"] }}'}
    device = {"identifiers": ["zigbee2mqtt_0x00124b00aa"], "suggested_area": "Hall"}
    binary = {"device_class": "door", "payload_on": False, "payload_off": True, "device": device}
    home.publish("homeassistant/binary_sensor/0x00124b00aa/contact/config", entity | binary)
    shown = home.shown("zigbee2mqtt/door")
    assert (shown.device_name, shown.group, home.counts()) == ("door", "Hall", (1, 1))
    assert shown.fields == {"contact": Field("Contact", quantity="door", on="false", off="true")}


def test_every_device_of_a_list_with_too_many_fields_is_stored(home):
    exposes = [expose(f"{n:060}") for n in range(100)]
    home.publish(LIST, [zigbee(f"{n:03}", *exposes) for n in range(110)], refused="without labels")
    assert len(home.filters()) == 110
    assert len(home.shown("zigbee2mqtt/000").fields) == 100


def test_a_bad_zigbee_device_does_not_spoil_the_list(home):
    home.publish(LIST, [zigbee("#"), zigbee("door")], refused="wildcard")
    home.publish(LIST, {"devices": []}, refused="not a JSON array")
    home.publish(LIST, [1], refused="friendly name")
    assert home.filters() == ["zigbee2mqtt/door"]
    home.publish(LIST, [zigbee(str(n), pad="x" * 3_000) for n in range(MAX_DEVICES + 1)], refused="more than")
    assert len(home.filters()) == MAX_DEVICES


@pytest.mark.parametrize(("letter", "unit"), [("C", "°C"), ("F", "°F"), (None, None)])
def test_tasmota_states_its_units_in_its_telemetry(home, letter, unit):
    probes = {f"DS18B20-{n}": {"Temperature": 20} for n in (1, 2)}
    assert home.publish(
        "tele/a/SENSOR", probes | {"ENERGY": {"Power": [1, 2], "Today": 3}, "TempUnit": letter}
    )
    fields = home.shown("tele/a/SENSOR").fields
    assert fields["DS18B20-2.Temperature"] == Field("Temperature DS18B20-2", unit, "temperature")
    assert fields["ENERGY.Power.1"] == Field("Power 2", "W", "power")
    assert fields["ENERGY.Today"].counter


def test_tasmota_s_state_is_stored_for_its_relay(home):
    assert not home.publish("tele/a/STATE", {"Heap": 25})
    assert home.publish("tele/b/STATE", {"Heap": 25, "POWER": "ON"})
    assert {name: each.diagnostic for name, each in home.shown("tele/b/STATE").fields.items()} == {
        "Heap": True,
        "POWER": None,
    }


@pytest.mark.parametrize(
    ("pattern", "base"),
    [("%prefix%/%topic%/", "tele/washer"), ("h/%topic%/%prefix%", "h/washer/tele"),
     ("%id%/%hostname%/", "D3E4F5/washer-1269")],
)  # fmt: skip
def test_tasmota_s_discovery_gives_names_and_topics(home, pattern, base):
    home.publish(f"{base}/SENSOR", {"ENERGY": {"Power": 1}})
    home.publish(TASMOTA, tasmota(ft=pattern, rl=[1, 1], fn=["Drum", "Pump"]))
    assert home.shown(f"{base}/SENSOR").device_name == "Washer"
    assert home.publish(f"{base}/SENSOR", {"ENERGY": {"Power": 1}})
    assert home.shown(f"{base}/SENSOR").fields["ENERGY.Power"].unit == "W"
    assert home.shown(f"{base}/STATE").fields["POWER2"].label == "Pump"
    home.publish(TASMOTA, tasmota(ft="#"), refused="wildcard")
    home.publish(TASMOTA, b"")
    assert home.filters() == []


@pytest.mark.parametrize(
    ("topic", "message", "field", "unit"),
    [
        ("shellies/plug-1/relay/0/power", 3.5, "value", "W"),
        ("shellies/plug-1/relay/0/energy", 600, "value", "Wmin"),
        ("shellies/em-1/emeter/1/total", 600, "value", "Wh"),
        ("shellies/ht-1/sensor/temperature", 70, "value", ""),
        ("plus-1/status/switch:0", {"id": 0, "aenergy": {"total": 5}}, "aenergy.total", "Wh"),
        ("shellies/ht/status/temperature:0", {"id": 0, "tC": 20}, "tC", "°C"),
        ("p/events/rpc", {"method": "NotifyStatus", "params": {"pm1:0": {"apower": 5}}}, "params.pm1:0.apower", "W"),
    ],
)  # fmt: skip
def test_shelly_s_measurements_are_stored(home, topic, message, field, unit):
    assert home.publish(topic, message)
    assert home.shown(topic).fields[field].unit == unit


def test_shelly_s_other_messages_are_left_out_and_partial_ones_add_up(home):
    for status in ({"switch:0": {"apower": 5}}, {"switch:1": {"output": True}}):
        assert home.publish("p/events/rpc", {"method": "NotifyStatus", "params": {"ts": 1} | status})
    fields = home.shown("p/events/rpc").fields
    assert [fields[f"params.switch:{n}.apower"].label for n in (0, 1)] == ["Power", "Power 2"]
    assert fields["params.ts"].diagnostic
    assert not home.publish("p/events/rpc", {"method": "NotifyStatus", "params": {"sys": {"uptime": 1}}})
    for topic in ("shellies/announce", "shellies/a/online", "shellies/a/relay/0/command", "p/status/sys"):
        assert not home.publish(topic, {"id": 1})


def test_a_restored_inventory_knows_the_same_and_changes_nothing(home):
    messages = [
        (SENSOR, {"stat_t": "a/+/b"}),
        (LIST, [zigbee("b"), zigbee("a", expose("power"))]),
        (TASMOTA, tasmota(ft="%topic%/%prefix%/")),
        ("washer/tele/SENSOR", {"ENERGY": {"Power": 1}}),
        ("homeassistant/button/b/config", {"dev": {"ids": "a", "name": "A"}}),
    ]
    stored = [home.publish(*each) for each in messages]
    saved = {key: [replace(one, stream="x") for one in each[::-1]] for key, each in home.sources().items()}
    restored = Home(saved)
    assert (restored.filters(), restored.sources()) == (home.filters(), home.sources())
    assert restored.publish("a/x/b", 1)
    assert [restored.publish(*each) for each in messages] == stored
    assert restored.changes() == ({}, False)


@pytest.mark.parametrize("zigbee_discovery", [False, True])
def test_of_a_whole_home_only_the_sensors_are_stored(home, zigbee_discovery):
    house = SimulatedHome(1_800_000_000, zigbee_discovery=zigbee_discovery)
    messages = house.retained() + house.noise() + house.readings(house.now)
    stored = {topic for topic, payload in messages if home.publish(topic, payload.encode())}
    leading = [each for each in house.sensors if each.first]
    assert {each.topic for each in leading} <= stored <= {each.topic for each in house.sensors}
    for sensor in leading:
        field = home.shown(sensor.topic).fields[sensor.first]
        assert (field.unit or None, bool(field.counter)) == (sensor.unit, sensor.counter), sensor.topic
        assert not field.diagnostic
