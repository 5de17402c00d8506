"""A public alias of `shoal.features.alarms.rules`."""

from shoal.features.alarms.rules import *  # noqa: F403 - an alias has every name
