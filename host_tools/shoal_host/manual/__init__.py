"""Finds the pages of the manual, and turns them into plain text for `shoal manual`."""
