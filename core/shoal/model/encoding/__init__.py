"""Encodes and decodes event payloads, and validates names.

The codecs are strict, so that every node reads the same values from a payload.
"""
