"""The rules of the store as pure code: commands, the state machine, payloads, reads, time and delivery.

Nothing here performs I/O or reads a clock, so every node computes the same result from the same input.
"""
