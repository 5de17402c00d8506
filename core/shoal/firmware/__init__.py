"""The formats that boards (`shoal_device`) and host tools (`shoal_host`) share: card layout, bundles and status."""
