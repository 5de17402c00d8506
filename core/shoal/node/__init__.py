"""One node without its network code: the journal, databases and stores of a data directory.

Code that connects storage, the log and the stores belongs here, as do backups, restores, archives and the node's clock.
"""
