"""Checks what the manual promises about subscriptions, removals, conditions and reads (docs/design/testing.md).

`observer` makes public calls and records them in a `history`, which is all that the `checker` sees. Two drivers choose
the calls: `search` tries every sequence within bounds, and `overlap` runs many at once from a seed.
"""
