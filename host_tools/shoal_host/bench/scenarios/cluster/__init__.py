"""Benchmarks of three-node clusters on loopback.

They measure throughput, also compared with etcd and NATS, and outages under faults.
"""
