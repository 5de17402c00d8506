"""Runs a cluster on NATS JetStream, in which one stream is the log. Only `--mode jetstream` imports this package."""

from importlib.util import find_spec

from shoal.base.extras import install_command
from shoal.errors import ConfigError

if find_spec("nats") is None or find_spec("nkeys") is None:
    raise ConfigError("mode", f"JetStream needs the NATS client. Run: {install_command('jetstream')}")
