"""The part of a node that serves microcontrollers.

It contains their wire format, the registry of their keys, the storing of their events, and their application releases.
See docs/design/micropython.md.
"""
