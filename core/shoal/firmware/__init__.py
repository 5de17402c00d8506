"""The formats that a board and the host tools share: the card's layout and blocks, bundles, and status reports.

Code that only one side needs belongs in `shoal_device` or `shoal_host`.
"""
