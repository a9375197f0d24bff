"""Checkpoints at the ServerApp: writes and reads them, and reuses the sites' later rounds."""
