"""Runs a node as a member of a cluster: bootstrap, membership changes, monitoring and catching up."""
