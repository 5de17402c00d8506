"""The subcommands of `shoal mp`, for microcontrollers. Their logic is in `shoal_host.mp`."""
