"""The software that runs beside the store on a Linux board.

The agent records the machine's readings. On the firmware image it also serves `/v1/device` and installs updates, and
`init` supervises all processes.
"""
