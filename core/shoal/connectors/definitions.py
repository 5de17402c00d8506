"""A public alias of `shoal.features.connectors.definitions`."""

from shoal.features.connectors.definitions import *  # noqa: F403 - an alias has every name
