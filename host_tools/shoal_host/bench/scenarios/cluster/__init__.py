"""Benchmarks of three-node clusters on loopback.

The benchmarks measure throughput, compare it with etcd and NATS, and measure outages under faults.
"""
