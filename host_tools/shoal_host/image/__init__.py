"""Builds and inspects the images of SD cards."""
