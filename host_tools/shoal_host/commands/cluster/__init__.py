"""The commands that inspect and change a cluster, and set its time and its alarms.

Their logic is in `shoal_host.admin`.
"""
