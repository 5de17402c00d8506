"""Options and argument types that several commands share, such as addresses, durations, sizes and times.

Deprecated spellings of earlier releases are kept here too.
"""
