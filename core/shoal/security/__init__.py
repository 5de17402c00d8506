"""Authentication and authorisation: certificates for nodes, and access tokens for clients.

This package creates, stores and verifies them. `shoal.peers` and `shoal.http` enforce them.
"""
