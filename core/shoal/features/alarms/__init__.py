"""Alarms: rules that the leader evaluates, and the stored state of each rule.

Probes observe the store and the cluster, `evaluation` decides when an alarm fires, and `notify` delivers the
notifications. See docs/design/alarms.md.
"""
