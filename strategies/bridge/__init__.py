"""Runs a project's own strategy object, or Flower's old server, on decentralized rounds.

Flower's loop, or the object's own, calls the object's methods as always. :mod:`.message_api` and
:mod:`.old_api` translate for Flower's two kinds of strategies, and :mod:`.flower_loop_run` advances
the run. With Gossip and Teleportation, a plan says who trains and mixes (:mod:`.planned_rounds`).
The replies have sealed arrays, and the nodes compute a mean of them when it is needed
(:mod:`.arrays`).
"""
