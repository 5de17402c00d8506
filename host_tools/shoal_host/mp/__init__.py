"""The logic of `shoal mp`: flashing, provisioning and updating microcontrollers, and reading their logs.

The commands themselves are in `shoal_host.commands.firmware.mp`.
"""
