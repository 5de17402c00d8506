"""Runs a node as a member of a Raft cluster: bootstrap, membership changes, monitoring and catching up.

`cluster_node` connects these parts to the node and to `shoal.peers`. `token_sync` also serves nodes on JetStream.
"""
