"""The table of well-known names of fields, which includes Home Assistant's device classes."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple

from shoal.sensors.topics import Publisher

MEASUREMENT: Final = 400
"""The rank of an unknown field that has a unit. A lower rank comes first."""
NUMBER: Final = 500
SWITCH: Final = 600
OTHER: Final = 700
MINOR: Final = 800
DIAGNOSTIC: Final = 900
"""A name with this rank or a higher one is a diagnostic."""
OTHER_DIAGNOSTIC: Final = 950
ENVELOPE: Final = 960
"""The rank of what a network adds to a sensor's message."""
LOW_BATTERY_PERCENT: Final = 15
CO2_PERCENT_UP_TO: Final = 100
"""Fresh air has 400 ppm of CO2. A reading up to this one may be a percentage, as in an incubator, and gets no unit."""

Hazard = Literal["leak", "smoke", "gas", "carbon_monoxide"]


class Known(NamedTuple):
    """What a name says about a field. Without a `label`, the name itself is shown.

    `words` are those of the active and the inactive state. If `inverted`, false is the active state.
    """

    rank: int
    label: str | None = None
    unit: str | None = None
    counter: bool = False
    words: tuple[str, str] | None = None
    inverted: bool = False
    hazard: Hazard | None = None


def _table(rows: dict[str, Known]) -> dict[str, Known]:
    return {name: known for names, known in rows.items() for name in names.split()}


_DETECTED: Final = ("detected", "clear")
_WET: Final = ("wet", "dry")
_OPEN: Final = ("open", "closed")
BATTERY: Final = Known(DIAGNOSTIC, "Battery")
LOW: Final = ("low", "OK")

STATES: Final = _table(
    {
        "smoke": Known(10, words=_DETECTED, hazard="smoke"),
        "gas": Known(10, words=_DETECTED, hazard="gas"),
        "carbon_monoxide": Known(10, words=_DETECTED, hazard="carbon_monoxide"),
        "water_leak leak flood moisture": Known(20, words=_WET, hazard="leak"),
        # These two are rtl_433's. Its `water`, `alarm` and `leaking` also come from meters, heating, doors and tyres.
        "leak_detected detect_wet": Known(20, "Water leak", words=_WET, hazard="leak"),
        "contact": Known(30, words=_OPEN, inverted=True),
        "door window opening garage_door": Known(30, words=_OPEN),
        "open": Known(30, "State", words=_OPEN),
        "occupancy motion presence": Known(40, words=_DETECTED),
        "vibration sound": Known(50, words=_DETECTED),
        "lock lock_state": Known(60),
        "action": Known(SWITCH + 5),
        "state switch relay output power": Known(SWITCH, words=("on", "off")),
        "tamper": Known(MINOR, words=_DETECTED),
        "battery_low low_battery": Known(DIAGNOSTIC + 1, "Battery state", words=LOW),
        "online": Known(OTHER_DIAGNOSTIC),
        "battery_ok": Known(DIAGNOSTIC + 1, "Battery state", words=LOW, inverted=True),
    }
)
"""The names of booleans and texts, and of numbers that are 0 or 1."""

CLASSES_OF_STATES: Final = STATES | {
    "battery": STATES["battery_low"],
    "lock": Known(60, words=("unlocked", "locked")),
    "problem": Known(70, words=("problem", "OK")),
    "connectivity": Known(OTHER_DIAGNOSTIC, words=("connected", "disconnected")),
}

NUMBERS: Final = _table(
    {
        # A thermostat may also report an open window, occupancy or power, but it is there for this.
        "local_temperature": Known(25, "Temperature"),
        "co2 carbon_dioxide carbondioxide": Known(100, "CO2", "ppm"),
        "pm25 pm2_5": Known(110, "PM2.5"),
        "power": Known(120, "Power"),
        "apower act_power total_act_power": Known(120, "Power", "W"),
        "soil_moisture moisture": Known(130),
        "energy": Known(140, "Energy", counter=True),
        "aenergy.total": Known(140, "Energy", "Wh", counter=True),
        "yieldtotal": Known(140, "Total yield", "kWh", counter=True),
        "yieldday": Known(145, "Yield today", "Wh", counter=True),
        "produced_energy water_consumed": Known(145, counter=True),
        "ret_aenergy.total": Known(MINOR, "Returned energy", "Wh", counter=True),
        "temperature temp tmp": Known(200, "Temperature"),
        "tc tempc celsius": Known(200, "Temperature", "°C"),
        "tf tempf fahrenheit": Known(202, "Temperature", "°F"),
        "humidity hum rh relative_humidity": Known(210, "Humidity", "%"),
        "pressure atmospheric_pressure": Known(220, "Pressure"),
        "precipitation": Known(230, counter=True),
        "rain_mm": Known(230, "Rain", "mm", counter=True),
        "rain_in": Known(230, "Rain", "in", counter=True),
        "wind_speed wind_avg": Known(240, "Wind speed"),
        "voc tvoc": Known(250, "VOC"),
        "illuminance": Known(260, "Illuminance"),
        "lux": Known(260, "Illuminance", "lx"),
        "dewpoint dew_point": Known(270, "Dew point"),
        "voltage": Known(300, "Voltage"),
        "current": Known(310, "Current"),
        "usage_active usage_user": Known(MEASUREMENT - 10, unit="%"),
        "usage_system usage_idle usage_iowait": Known(MEASUREMENT, unit="%"),
        "brightness color_temp dimmer": Known(SWITCH + 10),
        "battery batt bat battery_level battery.percent": BATTERY,
        "batv bat_v": Known(DIAGNOSTIC + 2, "Battery voltage", "V"),
        "linkquality": Known(DIAGNOSTIC + 10, "Link quality"),
        "rssi": Known(DIAGNOSTIC + 10, "RSSI"),
    }
)
"""The names of numbers. A name with a dot includes the key of the enclosing object."""

CLASSES_OF_NUMBERS: Final = NUMBERS | _table({"gas water": Known(140, counter=True), "position": Known(115)})

DRIFTING_UNITS: Final = frozenset({"°C", "°F", "hPa"})
DRIFTING_LABELS: Final = frozenset({"Temperature", "Humidity", "CO2"})
"""These units and labels mark a quantity that changes every day, unless its name matches `SETTINGS`."""
SETTINGS: Final = re.compile(r"set.?point|target|calibration|offset", re.IGNORECASE)
VOLTAGES: Final = re.compile(r"volt(?!aic)", re.IGNORECASE)
LIMITS: Final = re.compile(
    r"(?<![a-z])(?:min|max|low|high|rated|limit|nominal)|Min|Max|Low|High|Rated|Limit|Nominal"
)
"""These words mark a voltage that may never change, such as `MaxChargeVoltage`."""

TASMOTA_ENERGY: Final = _table(
    {
        "power": Known(120, "Power", "W"),
        "total": Known(140, "Energy", "kWh", counter=True),
        "today": Known(145, "Energy today", "kWh", counter=True),
        "voltage": Known(300, "Voltage", "V"),
        "current": Known(310, "Current", "A"),
        "yesterday": Known(MEASUREMENT, "Energy yesterday", "kWh"),
        "apparent_power": Known(MINOR, unit="VA"),
        "reactive_power": Known(MINOR, unit="var"),
        "factor": Known(MINOR, "Power factor"),
        "period": Known(OTHER_DIAGNOSTIC),
    }
)
"""The names in Tasmota's object `ENERGY`."""

_DIAGNOSTICS: Final = (
    "device_temperature internal_temperature overtemperature power_outage_count trigger_count last_seen update "
    "update_available uptime uptime_sec heap signal signal_strength snr lqi battery battery_voltage battery_state "
    "id channel mic protocol by_minute minute_ts ts timestamp firmware availability lwt bat_status qc qx "
    "power_on_behavior power_outage_memory indicator_mode child_lock color_mode calibration precision sensitivity"
)
DIAGNOSTICS: Final = frozenset(_DIAGNOSTICS.split())
"""The names that make a field a diagnostic, as its whole name or as its last word."""
DIAGNOSTIC_OBJECTS: Final = frozenset(
    {"device", "update", "wifi", "sys", "cloud", "mqtt", "esp32", "devicepower"}
)
"""The keys of objects whose fields are all diagnostics."""

SUFFIXES: Final = {
    "celsius": "°C",
    "fahrenheit": "°F",
    "percent": "%",
    "hpa": "hPa",
    "kpa": "kPa",
    "volts": "V",
    "watts": "W",
    "kwh": "kWh",
    "ppm": "ppm",
    "lux": "lx",
    "dbm": "dBm",
    "km_h": "km/h",
    "mi_h": "mph",
    "m_s": "m/s",
    "mm_h": "mm/h",
    "mm": "mm",
}
"""The endings that give any name a unit."""

SHORT_SUFFIXES: Final = {
    "temperature_c": "°C",
    "temperature_f": "°F",
    "temp_c": "°C",
    "temp_f": "°F",
    "power_w": "W",
    "power_kw": "kW",
    "energy_wh": "Wh",
    "voltage_v": "V",
    "voltage_mv": "mV",
    "battery_v": "V",
    "battery_mv": "mV",
}
"""The endings that are a unit only after the right quantity. In `power_c` and `current_a`, the letter is a phase."""

UNITS_OF_PUBLISHERS: Final[dict[Publisher | None, dict[str, str]]] = {
    "zigbee2mqtt": {
        "temperature": "°C",
        "local_temperature": "°C",
        "device_temperature": "°C",
        "pressure": "hPa",
        "power": "W",
        "energy": "kWh",
        "battery": "%",
    },
    "shelly1": {"power": "W", "battery": "%"},
    "shelly2": {"voltage": "V", "current": "A", "freq": "Hz"},
}

TASMOTA_UNITS: Final = {
    "TempUnit": (("temperature", "dew_point"), {"C": "°C", "F": "°F"}),
    "PressureUnit": (("pressure", "sea_pressure"), {"hPa": "hPa", "mmHg": "mmHg", "inHg": "inHg"}),
}
"""For each field in which Tasmota states a unit: the names that it applies to, and the units by its values."""
