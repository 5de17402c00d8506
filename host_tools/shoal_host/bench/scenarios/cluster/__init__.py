"""Benchmarks of three-node clusters on loopback: shoald, compared with etcd and NATS."""
