"""The public names of the types that `store.alarms` takes and returns.

The code is in `shoal.features.alarms`.
"""
