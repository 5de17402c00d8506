"""The client for microcontrollers. It runs on MicroPython and on CPython, and imports nothing else of shoal."""
