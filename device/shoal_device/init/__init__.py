"""The first process of a board. It prepares the card, supervises all other processes and feeds the watchdog."""
