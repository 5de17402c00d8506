"""The user interface of commands: output, progress, prompts, signals, exit codes and output files.

Results go to stdout, and everything else to stderr. Text from a store is escaped before it is printed.
"""
