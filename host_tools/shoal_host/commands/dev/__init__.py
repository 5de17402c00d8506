"""The commands for a developer's machine.

They run local nodes, fault tests and the benchmark, and print shell completion.
"""
