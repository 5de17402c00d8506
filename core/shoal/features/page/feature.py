"""Adds the web page and its dashboard to the server."""

from __future__ import annotations

from shoal.features.page.dashboard_routes import ROUTES
from shoal.features.page.files import PageFiles
from shoal.http.feature import Feature


class Page(Feature):
    """Serves the dashboard's routes, and the page's files unless `http.page` is off."""

    routes = ROUTES
    section = "reading"

    def other_paths(self) -> PageFiles | None:
        return PageFiles(self.context) if self.context.config.http.page else None
