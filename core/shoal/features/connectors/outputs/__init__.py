"""Outputs, which send a store's events to other systems.

`engine` does the batching, the retries and the saving of progress for all of them. Each kind of target has a module
that implements `target.Target`.
"""
