"""The MQTT input, and the parts that it shares with the MQTT target of outputs."""
