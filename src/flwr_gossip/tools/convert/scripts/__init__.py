"""The part of ``flwr-gossip convert`` for scripts that call ``start_server`` or the like.

It finds the scripts, asks for their commands if necessary, and writes a Flower app around them.
"""
