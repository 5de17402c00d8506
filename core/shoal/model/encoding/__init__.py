"""Strict encoding and decoding of payloads, and checks of names.

Every node must read an accepted payload as the same value.
"""
