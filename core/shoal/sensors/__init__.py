"""What the page and the alarms know about sensors: their latest values and paces, and their titles, labels and units.

The topics of vendors, the well-known names of fields and all guesses about sensors belong here. The core never imports
this package.
"""
