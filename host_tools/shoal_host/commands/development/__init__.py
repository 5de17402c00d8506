"""The group "Development": the benchmark, the lab, shell completion and the manual.

The work is in `shoal_host.bench`, `lab` and `manual`.
"""
