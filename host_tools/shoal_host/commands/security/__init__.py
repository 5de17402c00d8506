"""The commands for access tokens, the cluster's certificate authority and join tokens.

These commands operate on local files.
"""
