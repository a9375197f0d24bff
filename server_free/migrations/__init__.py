"""Upgrades of the data that earlier releases stored; start with :mod:`.formats`."""
