"""The public names of the types that `store.alarms` takes and returns.

Programs and pickles of earlier releases use these names. The code is in `shoal.features.alarms`.
"""
