"""The list of features. No other module of the node imports a feature."""

from __future__ import annotations

from typing import Final

from shoal.features.alarms.feature import Alarms
from shoal.features.board_agent.feature import BoardAgent
from shoal.features.connectors.feature import Connectors
from shoal.features.devices.feature import Devices
from shoal.features.page.feature import Page
from shoal.http.feature import Feature

FEATURES: Final[tuple[type[Feature], ...]] = (Page, Alarms, Connectors, BoardAgent, Devices)
"""The features start in this order, and stop in reverse."""
