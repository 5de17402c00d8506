"""Builds SD card images from `nerves-like-image/`, makes and inspects update bundles, and manages signing keys."""
