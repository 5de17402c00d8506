"""Selects which of the two firmware slots a board boots. Each supported bootloader has its own module."""
