"""Updates the firmware of one board, or of a whole cluster, over the network."""
