"""A client's part in secure sums; the folder above has the protocol and the numbers.

A node's trained model and its metrics go into :class:`SecureGroup`, and only the group's means come
out. All later steps, which save, publish and report, never see the node's own.

- :mod:`.group` does that for a training and for an evaluation.
- :mod:`.sums` runs the sums that they need.
- :mod:`.in_turn` replaces both in a simulation whose clients cannot wait for each other.
- :mod:`.transport` passes the messages of a sum through the peers.
- :mod:`.ledger` remembers the members of the node's sums from each model.
- :mod:`.site_rules` refuses orders that would show the node's update.
- :mod:`.group_mean` and :mod:`.unmasked_mean` let the others read the mean.

By default, ``serverless`` has the masks without the ledger, the rules and the pooled metrics:

- :mod:`.masked_exchange` and :mod:`.ordered_mean` decide when a real site sums, and what it stores.
- :mod:`.means` runs the sums of one mean, whose inputs are in :mod:`.terms`.
- :mod:`.open_mean` computes the same numbers in a simulation.
"""
