"""The commands that write, read and remove events.

The formats of files are in `shoal_host.event_files`.
"""
