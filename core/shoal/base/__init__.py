"""Small building blocks that every other package may use, such as clocks, ids and addresses.

These modules import only each other, `shoal.errors` and `shoal.types`.
"""
