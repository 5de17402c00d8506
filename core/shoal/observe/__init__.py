"""What a node reports about itself: Prometheus metrics, OpenTelemetry, recent log lines and the wear of the disk.

This package collects the values, and `shoal.http` serves them.
"""
