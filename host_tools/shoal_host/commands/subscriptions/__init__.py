"""The commands that consume subscriptions and manage them.

`watch` shows the events of a subscription without affecting its consumers.
"""
