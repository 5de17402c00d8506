"""`shoal lab --url` appends to an owner's running nodes while the owner cuts their power, and looks for losses.

Unlike `shoal_host.lab`, it starts no process, injects no fault, and runs on every system.
"""
