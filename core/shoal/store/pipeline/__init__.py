"""The path of a write.

Commands are queued, forwarded to the leader or proposed in a log entry, and decided in log order.
`sequencer` drives the steps, and `context` is how the other parts of a store submit commands.
"""
