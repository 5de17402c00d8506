"""The client for microcontrollers.

It runs on MicroPython and on CPython, and imports nothing else from shoal. Its compiled size is limited to 20 KB.
"""
