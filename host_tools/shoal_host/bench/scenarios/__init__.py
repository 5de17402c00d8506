"""The scenarios of the benchmark, one subject in each module.

`shoal_host.bench.catalogue` lists them by name.
"""
