"""Serves microcontrollers (devices): their wire format, keys, events and releases. See docs/design/micropython.md."""
