"""The option that `shoal ca` shares with the commands that write cards."""

from shoal_host.arguments.options import ca_dir_option

__all__ = ["ca_dir_option"]
