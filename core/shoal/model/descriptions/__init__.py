"""What sensors and admins have said about streams, and the rules for storing it. `shoal.sensors` interprets it."""
