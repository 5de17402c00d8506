"""How commands deal with their user: output, progress, prompts, signals, exit codes and the files that they write.

Results go to stdout, and everything else to stderr. Text from a store is escaped before it is printed.
"""
