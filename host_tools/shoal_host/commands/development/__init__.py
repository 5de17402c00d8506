"""The group "Development": the benchmark, the lab and shell completion.

The work is in `shoal_host.bench` and `lab`.
"""
