"""The side of a node that microcontrollers talk to. See docs/design/devices.md."""
