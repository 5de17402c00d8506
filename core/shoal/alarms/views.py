"""A public alias of `shoal.features.alarms.views`."""

from shoal.features.alarms.views import *  # noqa: F403 - an alias has every name
from shoal.outbound.views import TargetResult as TargetResult  # noqa: PLC0414 - this form exports it
