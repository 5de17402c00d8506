"""The routes for operators: health, metrics, diagnostics, backups, alarms and the cluster.

Most of them concern the whole node, not one store.
"""
