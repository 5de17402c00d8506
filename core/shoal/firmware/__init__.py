"""The formats that a board and the tools on a developer's machine share: card layout, blocks and status."""
