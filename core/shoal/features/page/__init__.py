"""The web page, and the dashboard that it keeps in the store."""
