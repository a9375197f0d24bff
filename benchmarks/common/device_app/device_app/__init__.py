"""The app of ``device_peers.py``."""
