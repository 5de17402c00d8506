"""What a node reports about itself.

This includes Prometheus metrics, the OpenTelemetry export, recent log lines and the wear of the disk.
"""
