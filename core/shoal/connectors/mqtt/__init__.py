"""The MQTT input, and the parts that it shares with the MQTT target of outputs.

`link` is the connection, `mapping` turns messages into events, and `recorder` stores them.
"""
