"""Delivers the notifications of alarms by webhook, MQTT and mail. Each protocol's module is imported on first use."""
