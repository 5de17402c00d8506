"""Makes a healthy data directory from a damaged one, for `shoal salvage`. A running node never imports this package."""
