"""What an alarm on a field knows about its sensors: their names, detectors and batteries, and whether they report."""
