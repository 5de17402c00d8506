"""Gives the node the one USB disk that the board's owner has approved, for backups and archives."""
