"""The part of a node that serves microcontrollers (devices).

This package defines their wire format, keeps the registry of their keys, stores their events, and offers them
application releases. See docs/design/micropython.md.
"""
