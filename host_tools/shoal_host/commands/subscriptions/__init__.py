"""The commands that consume, watch and manage subscriptions.

The commands of inputs and outputs are here too, because an output keeps its progress in a subscription.
"""
