"""Finds the other nodes of a cluster by multicast beacons, mDNS or Kubernetes DNS.

The results are only hints about where to connect. Authentication is the job of `shoal.peers`.
"""
