"""`make demo`: a node with the simulated home and the example shop, which keeps nothing when it ends."""
