"""Commands that back up, restore, verify and inspect a node's data. All but `backup` work on a local directory."""
