"""`shoal lab` runs a workload against real nodes, injects faults, and checks what the clients observed.

This package holds the fault schedule, the faulty network, the clients and the report.
"""
