"""Selects which of the two firmware slots a board boots.

`selector` defines the interface, and each supported bootloader has a module that implements it.
"""
