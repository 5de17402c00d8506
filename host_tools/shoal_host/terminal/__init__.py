"""How commands deal with their user: output, progress, prompts, signals and exit codes."""
