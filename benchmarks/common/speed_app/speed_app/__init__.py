"""The programs that ``speed.py`` compares. Each imports only what its users would."""
