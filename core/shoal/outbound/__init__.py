"""Connections that a node opens to other systems, such as a broker or a webhook."""
