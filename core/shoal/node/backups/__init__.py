"""The node's part of backups and restores. docs/design/backups.md explains the whole."""
