"""The public names of the types that `store.inputs` and `store.outputs` take and return.

Programs and pickles of earlier releases use these names. The code is in `shoal.features.connectors`.
"""
