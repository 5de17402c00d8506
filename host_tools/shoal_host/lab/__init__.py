"""`shoal lab` runs a workload against real nodes, injects faults, and checks what the clients observed.

`runner` drives one run. `history_checks` has the checkers, which the project's simulations use too.
"""
