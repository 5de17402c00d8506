"""Checks that a subscription makes progress while some of its streams keep failing (docs/design/testing.md).

A seed gives a `plan`. The `scenario` appends events and acts as the owner, and a `crew` of `consumer`s works on a real
node. The `ledger` records what they have done, and `figures` compares the node's reports with it. All of them know only
the manual, and make only public calls.
"""
