"""The event store: its public interface (`api`), and the implementation that runs in a node (`local`).

The sub-packages hold streams, subscriptions, the write pipeline and the in-memory state. The store reaches consensus
and storage only through the protocols in `common.ports`.
"""
