"""The init process (PID 1) of a board.

Init prepares the SD card, supervises all other processes and feeds the watchdog. It must keep running after any error,
because the kernel panics if PID 1 exits.
"""
