"""The commands that consume, watch and manage subscriptions."""
