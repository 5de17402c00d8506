"""Decides how a stream is shown. An admin's override wins over the sensor's description, and that over the table.

These three sources have the same names throughout: `override` is what an admin has set, `said` is the sensor's own
description, and `known` is what the table of well-known names has for a field.

`shown` gives each field a label, a unit and a rank, tells equal labels apart, and sorts the fields. The first is the
*main* field, and the *diagnostics*, which are about the sensor itself, come last. It then decides when each field
counts as silent. A field *rests* if it is quiet because nothing changes, like the power of a plug that is off. It
*drifts* if it changes every day, like a temperature, so that a long pause means trouble.
"""

# A `Topic` is what a stream's id says: the `publisher`, such as Tasmota, the `device`, and the `part` of the device
# that the stream is about. `BARE` names the only field of a payload that is no JSON object. A description's `quantity`
# is Home Assistant's device class or a well-known name. For a unit or a group, None leaves the choice to the next
# source, whereas "" means that none is shown.

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from shoal.base.amounts import parse_duration
from shoal.model.descriptions.overrides import rules_of
from shoal.model.descriptions.types import FieldDescription, FieldOverride, Override, StreamDescription
from shoal.model.series.series import field_path
from shoal.sensors import well_known as table
from shoal.sensors.guesses import BARE, UNNAMED, Guess, Surroundings, guess, hazard_named
from shoal.sensors.latest.fields import Kind, LatestField, LatestStream
from shoal.sensors.silence import silence
from shoal.sensors.states import states_of, stored_text
from shoal.sensors.topics import Entity, Topic, entity_of, last_name, readable, series_names, topic_of
from shoal.sensors.well_known import Known

T = TypeVar("T")

MAX_FIELDS: Final = 24
"""The maximum number of fields for each stream in a list of streams."""
LOW_BATTERY: Final = "low battery"
_NOTHING_SAID: Final = FieldDescription()
_ONLY_DIAGNOSTIC: Final = FieldDescription(diagnostic=True)
_NOTHING_SET: Final = FieldOverride()


class ShownField(LatestField, frozen=True, kw_only=True):
    """The latest value of a field in the events of one type, the time of that value, and how to show it.

    `interval_us` is the median time between the field's recent values, or null if that is not known. `regular` means
    that the values come at a steady pace. Otherwise the sender probably reports only changes. `resting` appears
    if the field has changed to 0, a load or a state, and is not repeated. `unusable_since_us` appears if the sensor
    has since sent null, a word in place of a number, or a failed reading, and is when `value` ceased to hold. `failed`
    appears if the newest reading has failed. `value` is then the last one that has not, or null if there is none.
    `retained` appears if `value` came from a broker's retained message, so that it may be much older than its time.
    `lossy` appears if readings are missing from a steady pace, as with a radio. `interval_us` is then that pace.

    `unit` is null unless it is certain. A lower `rank` comes first. A `diagnostic` is about the sensor itself, and a
    `counter` grows with consumption. `words` maps states to what they mean. `warning` appears while it applies.
    `states` lists the stored texts that the field is known to take, and `alarm_state` is the one that means trouble.
    `hazard` appears for the state of a detector, and `battery_percent` for the level of a battery.

    `silent_after_us` is the longest normal pause between readings, and the field counts as silent from the time
    `silent_at_us` on. Both are null if any pause is normal. `valid`, `ignore` and `reports_every` repeat the
    overrides, for clients that follow live events. For them, `codes` has the numbers that stand for no value,
    `direction` marks an angle that wraps around, and `resets` is false for a counter that may run backwards.
    """

    label: str
    unit: str | None
    rank: int
    diagnostic: bool
    counter: bool
    words: dict[str, str] | UnsetType = UNSET
    warning: str | UnsetType = UNSET
    states: list[str] | UnsetType = UNSET
    alarm_state: str | UnsetType = UNSET
    silent_after_us: int | None = None
    silent_at_us: int | None = None
    valid: tuple[float | None, float | None] | UnsetType = UNSET
    ignore: tuple[tuple[int | str, int | str], ...] | UnsetType = UNSET
    hazard: table.Hazard | UnsetType = UNSET
    battery_percent: float | UnsetType = UNSET
    reports_every: str | UnsetType = UNSET
    codes: tuple[float, ...] | UnsetType = UNSET
    direction: bool | UnsetType = UNSET
    resets: bool | UnsetType = UNSET


class ShownStream(LatestStream, frozen=True, kw_only=True):
    """A stream with its latest values, the most important first.

    `title` is the stream's id unless a better one is known. `device` appears if the name of the device is known.
    `hidden` means that an admin has taken the stream off the page. `qualifier` appears if another stream that the token
    may read has the same title, and is the part of the id that tells them apart.

    `time` and `epoch_us` say when its latest event happened, and `first_epoch_us` says when its first event happened.
    `sampled` is true if the search was incomplete, because too many events were stored out of time order. The stream
    may then have newer values than those shown. `lost` appears if damage has destroyed some of the stream's newest
    events, and is their number. An event that is dated after its arrival counts with its arrival time.

    `omitted_fields` appears if the list `fields` was shortened, and is the number of fields that it lacks. Ask with
    `stream` to get them all. `incomplete` appears if the stream may have further fields: it is `indexing` while the
    node still reads the stream's older events, and `too_many_fields` if there are more than the node keeps track of.
    It is `damaged` if events were left out because of damage. If no recent event can be read, the times are 0.
    """

    fields: list[ShownField]  # type: ignore[assignment]  # the list is never changed
    title: str
    group: str | None
    hidden: bool
    device: str | UnsetType = UNSET
    omitted_fields: int | UnsetType = UNSET
    qualifier: str | UnsetType = UNSET


class Heading(NamedTuple):
    """The names of a stream."""

    title: str
    group: str | None
    device: str | None


def heading(stream_id: str, said: StreamDescription, override: Override) -> Heading:
    """Return the names of a stream. Each word in them is from the id, the description or the override."""
    topic = topic_of(stream_id)
    device = said.device_name or _device(topic)
    # The title is the device's name followed by `part`, which says what the stream has of that device. Tasmota's topic
    # `SENSOR` and a first-generation Shelly's `status` have all its readings, so they need no such addition. Neither a
    # leading `sensor/` nor Shelly's first channel, as in `switch:0`, tells the reader anything.
    is_whole_device = topic.part == "SENSOR" or (topic.publisher, topic.part) == ("shelly1", "status")
    part = "" if is_whole_device else topic.part.removeprefix("sensor/").removesuffix(":0")
    # Tasmota reports its relays on the topic `STATE`, among diagnostics.
    if topic.part == "STATE" and any(each.quantity == "switch" for each in said.fields.values()):
        part = "switch"
    endpoint = _endpoint(said)
    part = endpoint or part
    part = " ".join(part.lower().replace("_", " ").replace("/", " ").split())
    # A stream with one described field is named after that field, if it is a bare value or no device is known.
    if [*said.fields] == [BARE] or (len(said.fields) == 1 and not device):
        (field,) = said.fields.values()
        part = field.label or part or (field.quantity or "").replace("_", " ")
    if not device or part.casefold().startswith(device.casefold()):
        title = readable(part) if part and not device and part.islower() else part
    else:
        title = f"{device} {part}".strip()
    if topic.publisher == "zigbee2mqtt" or _is_zigbee(said):
        # The upper levels of a device's name usually name the room.
        name = topic.device.removesuffix(f"/{endpoint}") or device or ""
        group = readable(name.rpartition("/")[0]) if "/" in name else None
    else:
        # A device of a known publisher, or one that sends bare values, has several streams. The group joins them.
        group = device if topic.publisher or BARE in said.fields else None
    # An id from InfluxDB's line protocol, such as `climate,room=barn`, has the names in its tags.
    if not title and (series := series_names(stream_id)):
        title, group = series
    return Heading(
        override.title or said.title or title or stream_id,
        _first(override.group, said.group or group or "") or None,
        device,
    )


def _is_zigbee(said: StreamDescription) -> bool:
    return (said.device or "").startswith("zigbee2mqtt_")


def _endpoint(said: StreamDescription) -> str:
    """Zigbee2MQTT repeats each light or cover of a device that has several on a topic below the device's."""
    parent, _, last = (said.topic or "").rpartition("/")
    is_below = parent.endswith(f"/{said.device_name}") and last != said.device_name
    return last if is_below and _is_zigbee(said) else ""


def _device(topic: Topic) -> str | None:
    name = topic.device.replace("-", " ") if topic.publisher == "esphome" else topic.device
    return readable(name) if name else None


def needed_fields(said: StreamDescription, override: Override) -> set[str]:
    """Return the fields that `shown` needs even if their values look like ids, times or constant labels."""
    # A description that only marks a diagnostic does not make a time or an id worth showing.
    described = (name for name, each in said.fields.items() if each != _ONLY_DIAGNOSTIC)
    # Tasmota sends units as fields, such as `TempUnit`. `shown` needs them for the other fields, and then hides them.
    return {*described, *override.fields, *table.TASMOTA_UNITS}


def shown(stream: LatestStream, said: StreamDescription, override: Override) -> ShownStream:
    """Describe a stream and its fields, and sort the fields by their importance."""
    # Several event types may have the same field. Reversing lets the first one win.
    values = {each.field: each.value for each in reversed(stream.fields)}
    around = Surroundings(stream.stream_id, topic_of(stream.stream_id), values)
    fields = [
        _field(
            each,
            around,
            said.fields.get(each.field, _NOTHING_SAID),
            override.fields.get(each.field, _NOTHING_SET),
        )
        for each in stream.fields
        if each.field not in table.TASMOTA_UNITS
    ]
    fields = sorted(_told_apart(fields, override), key=lambda each: (each.diagnostic, each.rank))
    title, group, device = heading(stream.stream_id, said, override)
    known: dict[str, Any] = asdict(stream) | {"fields": _with_silence(fields, stream)}
    return ShownStream(
        **known,
        title=title,
        group=group,
        hidden=bool(override.hidden),
        device=device or UNSET,
    )


def shown_value(
    stream_id: str,
    reading: tuple[str, str, float | str],
    said: StreamDescription,
    override: Override,
    message: Any = None,
) -> ShownField:
    """Describe a field from one reading, which is an event type, the field's name and a value, and its `message`."""
    event_type, name, value = reading
    kind: Kind = "boolean" if isinstance(value, bool) else "text" if isinstance(value, str) else "number"
    return _field(
        LatestField(name, event_type, kind, value, 0, None, regular=False),
        Surroundings(stream_id, topic_of(stream_id), message if isinstance(message, dict) else {}),
        said.fields.get(name, _NOTHING_SAID),
        override.fields.get(name, _NOTHING_SET),
    )


def _with_silence(fields: list[ShownField], stream: LatestStream) -> list[ShownField]:
    # Home Assistant writes an entity only when it changes, and at a restart. So even pauses are chance, and no pace.
    if entity := entity_of(stream.stream_id):
        fields = [replace(each, regular=False, lossy=UNSET) for each in fields]
    # A sensor that sends diagnostics beside its measurements reports at least daily. That does not hold for an entity,
    # whose extra fields are attributes that accompany a change.
    reports_health = {each.diagnostic for each in fields} == {True, False} and not entity
    # What came with the last change of the main field rests with it, as a plug's meter does with its power.
    main_rests_since_us = next((each.epoch_us for each in fields[:1] if _rests(each)), None)
    # If every field came with that last change, the diagnostics show no reports of their own.
    reports_health &= any(each.epoch_us != main_rests_since_us for each in fields)
    judged = []
    for each in fields:
        drifts = _drifts(each)
        rests = _rests(each) or (not drifts and each.epoch_us == main_rests_since_us)
        field = replace(each, regular=each.regular and not rests, resting=rests or UNSET)
        if each.reports_every:
            pace_us = parse_duration(each.reports_every)
            field = replace(each, interval_us=pace_us, regular=True, resting=UNSET, lossy=UNSET)
        is_live_voltage = _is_measured_voltage(each, stream.stream_id) and not (
            rests or each.resting or each.value == 0
        )
        reports_daily = (reports_health or drifts or is_live_voltage) and not (entity and _is_setting(entity))
        # These are the longest normal pause, and the time from which the field counts as silent.
        after_us, at_us = silence(field, stream.epoch_us, reports_daily=reports_daily)
        judged.append(replace(field, silent_after_us=after_us, silent_at_us=at_us))
    return judged


def _rests(field: ShownField) -> bool:
    """Whether the field is quiet because nothing changes."""
    # `field.resting` says that the value changed and was then not repeated. That is normal for a state, for electric
    # power (a *load*) at any value, and for a 0 in a field that does not drift. Any other number that stops may come
    # from a broken probe.
    is_load = field.unit in {"W", "kW"} or field.label == "Power"
    return bool(field.resting) and (is_load or field.kind != "number" or not (field.value or _drifts(field)))


def _drifts(field: ShownField) -> bool:
    """Whether the field measures the air, which neither stays the same for a day nor rests at 0."""
    is_air = field.unit in table.DRIFTING_UNITS or field.label in table.DRIFTING_LABELS
    return is_air and field.kind == "number" and not table.SETTINGS.search(f"{field.field} {field.label}")


def _is_setting(entity: Entity) -> bool:
    """Whether people choose an entity's value, which then stays the same although its unit may be °C."""
    return entity.domain in {"number", "input_number"} or table.SETTINGS.search(entity.name) is not None


def _is_measured_voltage(field: ShownField, stream_id: str) -> bool:
    """Whether the field is a voltage, and no setting or limit.

    Such a voltage changes every day like the air, but it may also rest, as at a plug that is off.
    """
    names = f"{last_name(stream_id) if field.field in UNNAMED else field.field} {field.label}"
    is_voltage = field.unit in {"V", "mV"} or table.VOLTAGES.search(names) is not None
    return (
        is_voltage
        and field.kind == "number"
        and not (table.SETTINGS.search(names) or table.LIMITS.search(names))
    )


def shortened(stream: ShownStream) -> ShownStream:
    """Return `stream` with its `MAX_FIELDS` most important fields, which include detectors and warnings."""
    omitted = len(stream.fields) - MAX_FIELDS
    if omitted <= 0:
        return stream
    # The sort is stable, so the other fields keep their order.
    may_go = [at > 0 and not (each.warning or each.hazard) for at, each in enumerate(stream.fields)]
    first = sorted(range(len(stream.fields)), key=may_go.__getitem__)
    return replace(
        stream, fields=[stream.fields[at] for at in sorted(first[:MAX_FIELDS])], omitted_fields=omitted
    )


def _field(
    field: LatestField, around: Surroundings, said: FieldDescription, override: FieldOverride
) -> ShownField:
    guessed = guess(field, around)
    known, label = _with_quantity(field, guessed, said)
    unit = _first(override.unit, _first(said.unit, known.unit))
    diagnostic = _first(said.diagnostic, known.rank >= table.DIAGNOSTIC)
    # A field to which an admin has given a rank is no diagnostic, unless the admin says so too.
    diagnostic = _first(override.diagnostic, diagnostic and override.rank is None)
    # `NUMBER` is the rank of an unknown number. With a unit, it is probably a measurement, and so is shown earlier.
    rank = table.MEASUREMENT if known.rank == table.NUMBER and said.unit else known.rank
    # The ranks from `table.DIAGNOSTIC` on are those of diagnostics, so move the rank to the side that was chosen.
    if diagnostic != (rank >= table.DIAGNOSTIC):
        rank = table.OTHER_DIAGNOSTIC if diagnostic else table.MINOR
    states, words, alarming = states_of(field, known, said)
    # The Bluetooth gateway Theengs makes labels from the model and the field, as in `LYWSD03MMC-hum`. The table's label
    # reads better, if the table has the field's whole name (`is_exact`).
    is_generated = guessed.is_exact and (said.label or "").endswith(f"-{field.field}")
    label = override.label or (label if is_generated else said.label or label)
    percent = _battery_percent(field, known, unit)
    rules = rules_of(said, override)
    quantity = rules.quantity(around.stream_id, field.type, field_path(field.field, "field"))
    warning = LOW_BATTERY if _is_low(field, known, percent, words) else field.failed and "sensor failed"
    return ShownField(
        **asdict(field),
        label=label,
        unit=unit or None,
        rank=_first(override.rank, rank),
        diagnostic=diagnostic,
        counter=field.kind == "number" and _first(override.counter, _first(said.counter, known.counter)),
        words=words or UNSET,
        valid=override.valid or UNSET,
        ignore=override.ignore or UNSET,
        states=states or UNSET,
        alarm_state=alarming or UNSET,
        warning=warning or UNSET,
        hazard=known.hazard or _hazard_on_tile(label, states, words) or UNSET,
        battery_percent=UNSET if percent is None else percent,
        reports_every=override.reports_every or UNSET,
        codes=(field.kind == "number" and quantity.codes) or UNSET,
        direction=(field.kind == "number" and quantity.is_direction) or UNSET,
        resets=UNSET if rules.resets else False,
    )


def _with_quantity(field: LatestField, guessed: Guess, said: FieldDescription) -> tuple[Known, str]:
    """Choose between what the field's name says and what its quantity says. Returns the choice and a label."""
    # `said.on` is set for a binary sensor, whose values are states even if they are 0 and 1.
    is_number = field.kind == "number" and said.on is None
    quantity = said.quantity or ""
    known = (table.CLASSES_OF_NUMBERS if is_number else table.CLASSES_OF_STATES).get(quantity)
    # A name that the table has (`is_exact`) wins in two cases. An empty unit marks a description of a calculated value,
    # such as a percentage made from `battery_ok`, whose quantity does not fit the stored field. And a number's name,
    # such as `device_temperature`, says more than its quantity, `temperature`.
    if guessed.is_exact and (said.unit == "" or (is_number and field.field != BARE)):
        return guessed.known, guessed.label
    label = readable(quantity) if quantity and field.field == BARE else guessed.label
    if known is None:
        return guessed.known, label
    # A quantity does not settle the unit: a temperature may be in °C or °F. It labels only a field without a name.
    return known._replace(unit=guessed.known.unit), (known.label or label) if field.field == BARE else label


def _hazard_on_tile(label: str, states: list[str], words: dict[str, str]) -> table.Hazard | None:
    # Recognise a detector by what the web page shows of it: the words for its states, or its label.
    # An air conditioner's mode may be `dry`.
    if any(words.get(each, each).lower() == "wet" for each in states) and not label.lower().endswith("mode"):
        return "leak"
    return hazard_named(label) if states else None


def _is_low(field: LatestField, known: Known, percent: float | None, words: dict[str, str]) -> bool:
    # A battery is reported either as a flag, whose states are shown as "low" and "OK", or as a percentage.
    if known.words == table.LOW:
        # An `inverted` flag, such as `battery_ok`, is false when low. rtl_433 may send it as a level from 0 to 1.
        is_level = known.inverted and field.kind == "number"
        return (
            float(field.value) * 100 <= table.LOW_BATTERY_PERCENT
            if is_level
            else words.get(stored_text(field.value)) == "low"
        )
    return percent is not None and percent <= table.LOW_BATTERY_PERCENT


def _battery_percent(field: LatestField, known: Known, unit: str | None) -> float | None:
    if known.label != table.BATTERY.label or field.kind != "number":
        return None
    level = float(field.value)
    # Without a unit, a number such as 3.1 is probably a voltage.
    return level if (unit == "%" or (unit is None and level.is_integer())) and 0 <= level <= 100 else None


def _told_apart(fields: list[ShownField], override: Override) -> list[ShownField]:
    """Add to a label that several fields share the keys in which their names differ, unless an admin chose it."""
    names: dict[str, set[str]] = defaultdict(set)
    for each in fields:
        names[each.label].add(each.field)
    shared = {
        label: set.intersection(*({*field_path(name, "field")} for name in alike))
        for label, alike in names.items()
        if len(alike) > 1
    }
    labelled = []
    for each in fields:
        keys = []
        if each.label in shared and not override.fields.get(each.field, _NOTHING_SET).label:
            keys = [key for key in field_path(each.field, "field") if key not in shared[each.label]]
            keys = [key for key in keys if key.casefold() != each.label.casefold()]
        labelled.append(replace(each, label=f"{each.label} ({' '.join(keys)})") if keys else each)
    return labelled


def _first(preferred: T | None, otherwise: T) -> T:
    return otherwise if preferred is None else preferred
