"""Inputs, which store what other systems send, and outputs, which send events to other systems.

The leader runs both. A connector's libraries are imported only when such a connector is defined.
"""
