"""`shoal lab` runs a workload against real nodes, injects faults, and checks what the clients observed.

`runner` drives one run. The checkers are in `shoal.testing.history_checks`, because the simulations use them too.
"""
