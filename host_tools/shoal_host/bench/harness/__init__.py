"""Tools that the scenarios share: workload sizes, child processes, load generators, disk probes and result rows.

The measurements themselves belong in `shoal_host.bench.scenarios`.
"""
