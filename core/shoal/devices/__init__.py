"""The node's side of microcontrollers (devices): their wire format, keys, events and releases.

`fleet` authenticates and handles each request, and `receiving` stores a batch exactly once. The client that runs on
a device is the package `shoal_mp`. See docs/design/micropython.md.
"""
