"""Receives MQTT messages and stores them as events. The MQTT output shares some of this code.

`link` is the connection, `receiver` subscribes and reads, `mapping` turns messages into events, and
`recorder` stores them.
"""
