"""Tools that the benchmark's scenarios share.

The tools are workload sizes, child processes, load generators, disk probes and result rows. No scenario is defined
here.
"""
