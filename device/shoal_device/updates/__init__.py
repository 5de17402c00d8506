"""Installs new firmware in the inactive slot, boots it on trial, and falls back if it does not work.

`steps` has the durable state changes, `gate` the health checks, and `updater` runs both. `rauc` writes the slots.
"""
