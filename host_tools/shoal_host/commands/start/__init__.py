"""The group "Start here": start a node, append and read events, and show its status."""
