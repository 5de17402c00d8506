"""How streams are shown: their titles, and the labels, units and order of their fields."""
