"""All routes that `shoald` serves."""

from shoal.http.service import routes_with
from shoal.server.features import FEATURES

ROUTES = routes_with(FEATURES)
