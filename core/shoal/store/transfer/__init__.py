"""Exports and imports events, using only calls that every kind of store offers.

`export_file` is the file format. The command line's other formats belong in `shoal_host.event_files`.
"""
