"""The routes that forward requests to this board's agent, and those that serve microcontrollers.

The logic behind them is in `shoal_device` and `shoal.devices`.
"""
