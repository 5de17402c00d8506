"""A public alias of `shoal.features.connectors.views`."""

from shoal.features.connectors.views import *  # noqa: F403 - an alias has every name
