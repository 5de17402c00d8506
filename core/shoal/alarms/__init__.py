"""Alarms: rules that the leader judges, and notifications by webhook, MQTT or e-mail."""
