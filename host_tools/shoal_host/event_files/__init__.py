"""Reads events from JSON, CSV and TSV files, and exports them as CSV.

The commands that use these readers are in `shoal_host.commands.events`.
"""
