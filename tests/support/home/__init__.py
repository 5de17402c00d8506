"""A simulated home whose devices publish in the formats of Zigbee2MQTT, ESPHome, Tasmota and Shelly.

`python -m tests.support.home` serves a store with it.
"""
