"""The routes that concern hardware.

They forward requests to the agent of this board, and serve microcontrollers.
"""
