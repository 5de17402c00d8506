"""Exports and imports events, using only calls that every kind of store offers.

The file format belongs in `shoal.export_file`, and the command line's other formats in `shoal_host.event_files`.
"""
