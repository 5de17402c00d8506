"""The commands that back up, restore, verify and inspect the data of a node.

All but `backup` work on a data directory of this machine.
"""
