"""The routes of the HTTP API, grouped by who calls them.

Each module declares its routes in `ROUTES`, which `shoal.http.service` collects.
"""
