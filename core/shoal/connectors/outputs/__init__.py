"""Outputs: the engine that sends a store's events to another system, and a module for each kind of target."""
