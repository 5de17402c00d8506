"""The commands of `shoal`, in a folder for each group of `shoal --help`. `shoal_host.group` lists them."""
