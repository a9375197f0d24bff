"""Runs a project's own strategy object, or Flower's old server, on decentralized rounds.

Flower's loop, or the strategy's own loop, calls the strategy's methods as usual.
:mod:`.message_api` and :mod:`.old_api` adapt Flower's two strategy APIs, and
:mod:`.flower_loop_run` advances the run. With Gossip and Teleportation, a plan says who trains and
mixes (:mod:`.planned_rounds`). Replies contain placeholders instead of arrays, and the nodes
compute their mean on demand (:mod:`.arrays`).
"""
