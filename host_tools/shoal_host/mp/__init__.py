"""Tools for microcontrollers."""
