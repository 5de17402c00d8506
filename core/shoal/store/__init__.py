"""The event store: its public interface (`api`), and the implementation that runs in a node (`local`).

The store reaches consensus and storage only through the protocols in `common.ports`.
"""
