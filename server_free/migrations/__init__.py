"""Upgrades of data that earlier releases stored."""
