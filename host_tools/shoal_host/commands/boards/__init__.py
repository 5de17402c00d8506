"""The group "Boards": run, find and diagnose nodes, and manage their cluster, tokens and keys.

See also `shoal_host.admin`.
"""
