"""How commands deal with their user: output, progress, prompts, signals and exit codes.

Text from a store is escaped before it reaches a terminal.
"""
