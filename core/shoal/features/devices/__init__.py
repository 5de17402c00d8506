"""Server-side support for microcontrollers (devices): their protocol, keys, events and application releases.

`fleet` authenticates and handles each request. `receiving` stores each batch of events exactly once. The client that
runs on a device is the package `shoal_mp`. See docs/design/micropython.md.
"""
