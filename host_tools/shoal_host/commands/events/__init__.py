"""The group "Events": find, summarise and remove events."""
