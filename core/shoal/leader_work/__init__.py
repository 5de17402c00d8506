"""Background work that runs on the leader only, and moves when the leader changes."""
