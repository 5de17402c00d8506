"""Runs a node as a member of a cluster.

This package forms a new cluster, changes and monitors the membership, and brings lagging or stale members up to date.
It connects a `shoal.node` to the network layer in `shoal.peers`.
"""
