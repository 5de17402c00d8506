"""A public alias of `shoal.features.alarms.state`."""

from shoal.features.alarms.state import *  # noqa: F403 - an alias has every name
