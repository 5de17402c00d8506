"""The devices of the home, their messages, and their history."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from shoal import ANY_VERSION, NewEvent
from shoal.features.connectors.mqtt.payloads import data_of
from shoal.sync import Store
from shoal.types import Limits
from tools.simulated_home import esphome, shelly, tasmota, zigbee
from tools.simulated_home.devices import Message, Sensor
from tools.simulated_home.signals import DAY, HOUR, MINUTE, STEP, WEEK, Meter, load, sunshine

INPUT = "home"
LOW_BATTERY = "zigbee2mqtt/Bedroom climate"
HISTORY_INTERVAL = 30 * MINUTE


def stream_of(sensor: Sensor) -> str:
    return f"{INPUT}/{sensor.topic}"


def event_of(sensor: Sensor, at: float) -> NewEvent:
    """The sensor's message at a time, as the input would have stored it."""
    data = data_of(sensor.payload(at).encode(), Limits())[2]
    return NewEvent("message", data, metadata={"topic": sensor.topic}, occurred_at=int(at * 1e6))


class Home:
    """A home with 24 devices and `extra` more thermometers, whose history ends at the time `now`.

    `zigbee_discovery` switches on Zigbee2MQTT's descriptions for Home Assistant. `cellar_is_wet` says at which times
    the cellar has a leak.
    """

    def __init__(
        self,
        now: float,
        extra: int = 0,
        *,
        zigbee_discovery: bool = False,
        cellar_is_wet: Callable[[float], bool] = lambda _: False,
    ) -> None:
        self.now = now
        start = now - WEEK - 2 * DAY

        def meter(name: str, idle: float, busy: float, share: float) -> Meter:
            return Meter(load(name, idle, busy, share), start, 400 * busy * share)

        network = [
            zigbee.thermometer("Living room climate", 21.3, 1.1, 46),
            zigbee.thermometer("Bedroom climate", 18.4, 0.8, 52, battery=8),
            zigbee.thermometer("Bathroom climate", 22.5, 1.4, 63),
            zigbee.thermometer("Garden", 6, 4, 80),
            zigbee.thermometer("cellar/climate", 12, 0.3, 68),
            zigbee.contact("Front door", 0.05),
            zigbee.contact("Kitchen window", 0.03),
            zigbee.leak("Bathroom leak", lambda at: 0 <= at - (now - 3 * DAY) < 2 * HOUR),
            zigbee.leak("cellar/leak", cellar_is_wet),
            zigbee.motion("Hallway motion", sunshine(180)),
            zigbee.plug("Dishwasher", meter("dishwasher", 1, 1400, 0.1), false_zero_at=now - 2 * DAY),
            zigbee.plug("Television", meter("television", 2, 110, 0.3)),
            zigbee.lamp("Living room lamp"),
            *(zigbee.thermometer(f"Room {n + 1} climate", 18 + n % 5, 1, 50) for n in range(extra)),
        ]
        self.devices = [
            zigbee.bridge(network, discovery=zigbee_discovery),
            *(paired.device for paired in network),
            esphome.air_monitor("Office air", "Office", now - 4 * DAY),
            esphome.air_monitor("Nursery air", "Nursery", 0),
            esphome.water_meter("Water meter", "Cellar", Meter(load("water", 0, 60, 0.3), start, 412_000)),
            esphome.garage("Garage", "Garage"),
            tasmota.plug("Washing machine", meter("washing", 1, 900, 0.12), start),
            tasmota.plug("Fridge", meter("fridge", 35, 90, 0.5), start),
            tasmota.thermometer("Greenhouse", 13, 6, start),
            shelly.first_plug("desk", meter("desk", 6, 140, 0.5), restarted_at=now - 3 * DAY - HOUR),
            shelly.first_thermometer("attic", 11, 3),
            shelly.second_switch("Heating", meter("heat pump", 180, 1500, 0.5), status=True),
            shelly.second_switch("boiler", meter("boiler", 3, 2000, 0.1), status=False),
        ]
        self.sensors = [sensor for device in self.devices for sensor in device.sensors]
        self.behind_bridge = [sensor for paired in network for sensor in paired.device.sensors]
        self.bridge_runs = True

    def kill_bridge(self) -> list[Message]:
        """End Zigbee2MQTT and its devices' `readings`. Publish the result with `retain`."""
        self.bridge_runs = False
        return [zigbee.last_will()]

    def restart_bridge(self) -> list[Message]:
        """Start Zigbee2MQTT again. Publish the result with `retain`."""
        self.bridge_runs = True
        return self.devices[0].retained

    def retained(self) -> list[Message]:
        """What the broker holds for a new subscriber: descriptions, availability and some readings."""
        readings = [(sensor.topic, sensor.payload(self.now)) for sensor in self.sensors if sensor.retained]
        held = [message for device in self.devices for message in device.retained] + readings
        return held if self.bridge_runs else [*dict([*held, zigbee.last_will()]).items()]

    def noise(self) -> list[Message]:
        """The commands, replies and logs, which should not be stored."""
        return [message for device in self.devices for message in device.noise]

    def readings(self, at: float) -> list[Message]:
        """One message from each sensor that can reach the broker."""
        heard = (each for each in self.sensors if self.bridge_runs or each not in self.behind_bridge)
        return [(sensor.topic, sensor.payload(at)) for sensor in heard]

    def history_times(self, sensor: Sensor) -> Iterator[float]:
        """When a sensor reported in the past week: each half hour, or whenever its state changed."""
        last = None
        for ago in range(WEEK, 0, -(STEP if sensor.state else HISTORY_INTERVAL)):
            at = self.now - ago
            state = sensor.state(at) if sensor.state else at
            if state != last:
                yield at
            last = state

    def history(self, sensor: Sensor) -> list[NewEvent]:
        """A sensor's events of the past week."""
        return [event_of(sensor, at) for at in self.history_times(sensor)]

    def record_history(self, store: Store) -> None:
        """Append the past week, about 11,000 events."""
        for sensor in self.sensors:
            store.streams.append(stream_of(sensor), ANY_VERSION, self.history(sensor))
