"""Commands that build images, write cards, and update and inspect boards."""
