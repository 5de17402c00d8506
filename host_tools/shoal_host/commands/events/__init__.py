"""Commands that write, read and remove events. The file formats are in `shoal_host.event_files`."""
