"""Files, directories and disk space, and the threads that access them.

Nothing here knows the format of the journal or the databases.
"""
