"""The public names of the types that `store.inputs` and `store.outputs` take and return.

The code is in `shoal.features.connectors`.
"""
