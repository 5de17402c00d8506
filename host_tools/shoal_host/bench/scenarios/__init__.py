"""The benchmark's scenarios, one subject per module. `shoal_host.bench.catalogue` lists them by name."""
