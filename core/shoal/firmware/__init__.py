"""The formats that boards (`shoal_device`) and host tools (`shoal_host`) share: card layout, bundles and status.

Code that runs on only one side belongs in `shoal_device` or `shoal_host`.
"""
