"""Delivers the notifications of alarms by webhook, MQTT and mail.

`outbox` decides when to retry. Each protocol's module is imported on first use.
"""
