"""What a node reports about itself: Prometheus metrics, OpenTelemetry, recent log lines and the wear of the disk."""
