"""Learns from MQTT messages which topics carry measurements, and how to show them. Nothing here does I/O.

`inventory` keeps what is known, within limits. `rules` says which topics are listened to and which are left out.
`home_assistant`, `zigbee2mqtt`, `tasmota` and `shelly` each read the messages of one system.
"""
