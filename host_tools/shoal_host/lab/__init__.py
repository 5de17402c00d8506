"""`shoal lab` runs a workload against real nodes, injects faults, and checks what the clients observed."""
