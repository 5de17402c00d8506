"""The commands of `shoal`, grouped by topic. `shoal_host.group` maps each command's name to its module."""
