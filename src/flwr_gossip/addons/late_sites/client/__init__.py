"""Stores a node's update, and lets it stand in for a late one."""
