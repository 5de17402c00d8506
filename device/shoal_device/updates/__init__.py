"""Installs new firmware in the inactive slot, boots it on trial, and falls back if it does not work.

The module `steps` makes the durable state changes, `gate` runs the health checks, and `updater` coordinates the two.
`rauc` writes the slots.
"""
