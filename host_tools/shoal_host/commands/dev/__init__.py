"""Commands for a developer's machine: local nodes, fault tests, the benchmark and shell completion."""
