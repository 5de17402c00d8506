"""Forecasts when a node's disk will be full. `watch` measures, and the other modules are pure."""
