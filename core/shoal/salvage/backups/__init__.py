"""Reads backups, even damaged ones, and adds their rows to the evidence about a store."""
