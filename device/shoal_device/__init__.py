"""The agent that runs alongside the store on a Linux board and records the machine's readings."""
