"""Accepts writes in InfluxDB's line protocol."""
