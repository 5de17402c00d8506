"""The routes of the HTTP API, grouped by who calls them. `shoal.http.service` collects each module's `ROUTES`."""
