"""``serverless``: runs a user's Flower strategy, while the nodes do the averaging.

:mod:`..bridge` intercepts the strategy's messages, and :mod:`.server` turns them into
orders, unless a plan fixes all rounds in advance.

The nodes do what the strategy does. If it

- selects nodes, even one twice, with any configs, records and actions, they train exactly so.
- sends a query, or another action without a model, they answer it.
- trains again within a round, or has a loop of its own in ``start``, they train again. The run
  folder counts each training as a round.
- drops, repeats or reweights replies, or adds up their arrays with numpy, they compute that mean.
- reads or keeps a mean, they send it to the server, once. If it has read the means of the last two
  rounds, the next one comes with the nodes' evaluation, even if it stays unread.
- discards a round, they go on from the model before it.
- changes the mean, or goes on from an earlier one, they get that model from the server and pass it
  on. Two of its recipients get it, in case one dies.
"""
