"""Accelerated primitives. Each has a pure Python implementation and uses a native one if that can be imported.

Both produce identical values, so the packages installed on a board never change a result.
"""
