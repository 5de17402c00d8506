"""One node: the journal, databases and stores of one data directory.

This package connects storage, consensus and stores, and makes and restores backups. It has no network code;
`shoal.cluster` and `shoal.server` add that.
"""
