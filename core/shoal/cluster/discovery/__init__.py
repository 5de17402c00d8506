"""Finds other nodes by multicast, mDNS or Kubernetes DNS.

The results are only hints about where to connect. `shoal.peers` authenticates the nodes.
"""
