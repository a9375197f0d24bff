"""Leases, which keep a ClientApp running: the part that both sides share.

A Flower message takes seconds to start a ClientApp. So in a deployment, one message begins a
*lease*: until the lease ends, the ServerApp sends all further messages for that node through the
node's peer. ``strategies/live/`` has the ServerApp's side, and ``clients/lease/`` the client's.
"""
