"""The commands that consume, watch and manage subscriptions, and those of inputs and outputs."""
