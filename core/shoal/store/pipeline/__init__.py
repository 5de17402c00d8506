"""The write path of a store.

A command is queued, and then either forwarded to the leader or proposed in a log entry. Committed commands are decided
(evaluated by the state machine) in log order. `sequencer` drives these steps, and the other parts of a store submit
commands through `context`.
"""
