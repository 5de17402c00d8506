"""Runs a cluster on NATS JetStream, in which one stream is the log. Only `--mode jetstream` imports this package."""

from importlib.util import find_spec

from shoal.errors import ConfigError

if find_spec("nats") is None or find_spec("nkeys") is None:
    raise ConfigError("mode", "JetStream needs the NATS client: run pip install './shoal[jetstream]'")
