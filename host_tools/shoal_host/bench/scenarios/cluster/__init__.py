"""Benchmarks of three-node clusters on loopback: throughput compared with etcd and NATS, and outages under faults.

The scenarios on JetStream are here too.
"""
