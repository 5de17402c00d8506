"""The `shoal` command and the tools behind it, which run on a developer's machine.

Commands are in `commands`, and their logic is in the other sub-packages.
"""
