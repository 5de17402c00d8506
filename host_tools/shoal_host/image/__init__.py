"""Builds SD card images from `nerves-like-image/`, makes and inspects update bundles, and manages signing keys.

Writing an image to a card belongs in `shoal_host.cards`, and sending a bundle to a board in `shoal_host.ota`.
"""
