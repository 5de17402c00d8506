"""Commands that inspect and change a cluster, its time and its alarms. The logic is in `shoal_host.admin`."""
