"""Secure aggregation without a server; docs/security.md says what it protects.

A strategy gets the mean number of examples in each reply, rounded up or down so that the total is
right. If it has code of its own, two of these counts differ slightly more. That shows whether it
weights the models by anything else, which stops the run.

Simulations give the same numbers as a deployment. Those whose clients run in turn leave out the
masks, and say so. The simulated clock counts the cost of the protocol, for groups of up to 256.

- :mod:`.protocol` is one secure sum, as a state machine without a transport.
- :mod:`.keys` derives its keys, :mod:`.masks` its masks, and :mod:`.messages` parses its messages.
- :mod:`.updates` turns a model's update into integers, and :mod:`.metrics` its metrics.
- :mod:`.pooling` joins the two, for nodes and simulations alike.
- :mod:`.noise` adds clipped updates with shared noise instead, for central differential privacy.
- :mod:`.sealed_sums` hides a mean from its members.
- :mod:`.sizes` computes their traffic, for simulations.
- :mod:`.client` and :mod:`.server` are the two sides of a run.
"""
