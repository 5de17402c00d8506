"""Helpers for the operating system and the hardware: files, sockets, memory, threads and standard output.

Nothing here depends on events or stores.
"""
