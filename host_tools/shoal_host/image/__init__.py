"""Builds and inspects the images of SD cards, and the bundles that update them."""
