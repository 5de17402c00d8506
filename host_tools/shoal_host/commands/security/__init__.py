"""The commands for access tokens, the cluster's certificate authority and join tokens.

They work on files of this machine.
"""
