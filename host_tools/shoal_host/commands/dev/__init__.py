"""Commands for a developer's machine: local nodes, fault tests, the benchmark and shell completion.

They parse options and print results. The work belongs in `shoal_host.local`, `lab` and `bench`.
"""
