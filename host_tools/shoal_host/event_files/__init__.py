"""Reads events from JSON, CSV and TSV files, and exports them as CSV, for `shoal_host.commands.events`."""
