"""The commands that consume, watch and manage subscriptions.

The commands for input and output connectors are here too, because an output tracks its progress with a subscription.
"""
