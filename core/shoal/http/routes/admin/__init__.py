"""The routes for operators: health, metrics, diagnostics, backups, alarms and the cluster."""
