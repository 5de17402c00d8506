"""Delivers the notifications of alarms by webhook, MQTT and mail.

`outbox` decides when to retry, and the module of a protocol is imported only when it is needed.
"""
