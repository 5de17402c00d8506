"""The rules of time: parsing timestamps, which time an event gets, which clock is trusted, and corrections.

Nothing here reads a clock. The callers pass in what the clocks show.
"""
