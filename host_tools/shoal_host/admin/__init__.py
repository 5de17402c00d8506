"""The logic of the commands that administer running clusters and nodes."""
