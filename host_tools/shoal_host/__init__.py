"""The `shoal` command, for a developer's machine. `commands` defines it, and the other packages hold its logic."""
