"""Directories of backups that look after themselves. See docs/reference/backups.md."""
