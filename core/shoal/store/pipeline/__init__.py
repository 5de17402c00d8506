"""The write path of a store: commands are queued, forwarded or proposed, and then applied in log order.

`sequencer` drives these steps. The other parts of a store submit commands through `context`.
"""
