"""The group "Sensors, alarms and other systems": `input` and `output`, which are both in `connectors`, and `alarm`."""
