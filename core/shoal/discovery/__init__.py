"""Finds other nodes by multicast, mDNS or Kubernetes DNS. The results are only hints: `shoal.peers` verifies them."""
