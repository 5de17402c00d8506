"""One node without its network code: the journal, databases and stores of a data directory, and their backups."""
