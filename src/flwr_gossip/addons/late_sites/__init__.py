"""Straggler mitigation for the option ``wait_for``: rounds go on without their slowest nodes.

:mod:`.client.stale_updates` has the formula, and :mod:`.server.late_sites` says how long an update
is used. These rules hold too:

- A node whose training fails, or begins when the others are two rounds ahead, is left out until its
  next update.
- Evaluations close by the same rule as local updates, except in round ``num_rounds``.
- A project's strategy gets a late reply in the round in which it arrives. It is stopped if it
  changes the mean, as central differential privacy does, weights replies by anything but their
  examples, or sends the nodes different models.
- The run waits for late nodes at its end, also after a stop. A node that misses ``timeout`` is
  given up, and the verdict names it. Simulated time leaves that wait out.
- ``result.late_updates`` is enough to recompute a run without failures. The report shows how old
  the updates were.
- A node may keep an optimizer in ``context.state``.
"""
