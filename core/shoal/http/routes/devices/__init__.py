"""The routes that forward requests to this board's agent, and those that serve microcontrollers."""
