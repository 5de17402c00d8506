"""What a central store knows about the sites whose outputs send to it. See docs/design/connectors.md."""
