"""The public function ``serverless``, which wraps a Flower strategy so that the nodes average."""

from __future__ import annotations

from typing import Any, Unpack

from flwr_gossip.addons.bridge.choice import facade_for
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.settings import Options


def serverless(
    strategy: Any, *, topology: str | Topology = "complete", **options: Unpack[Options]
) -> Any:
    """Return a strategy that gives the result of ``strategy``, while the nodes do the averaging.

    The strategy runs as it is written: the nodes that it selects train with its configs, and they
    compute the means that it asks for. The ServerApp fetches a mean only if code reads it, or has
    read those of the last two rounds.

    The updates are masked, so that other sites and the ServerApp get only means. Some options
    rule that out, such as a sparse ``topology``, ``wait_for``, and all codecs but the update
    codecs. A deployment needs ``secure=False`` with them, which turns the masks off.

    Parameters
    ----------
    strategy : Strategy
        Any strategy of either of Flower's APIs that does not need the numbers in a node's model,
        also inside Flower's ``DifferentialPrivacy...FixedClipping``. That implies ``secure`` and
        ``site_metrics``: the sites clip and add the noise, with equal weights, and report their own
        metrics unless you write ``secure=True``. The log says what differs from Flower.
    topology : str or Topology (default: "complete")
        A sparser topology needs fewer connections, but the nodes' models then differ.
    **options
        The common ones are ``evaluate_every`` (rounds between evaluations), ``secure`` (secure
        aggregation), ``relay`` (for sites without an open port), ``codec`` (compression),
        ``wait_for`` (go on without stragglers), ``checkpoint`` (for resuming), ``weighting``
        (equal, or by examples) and ``momentum`` (for non-IID data). :class:`Settings`
        describes all options.

        As with FedAvg, ``weighting`` is "examples" and ``evaluate_every`` is 1 by default, and new
        nodes are admitted. Options that the strategy has itself are set there. With ``seed``, that
        seed draws the nodes instead of Python's ``random``.

    Returns
    -------
    Strategy
        A strategy of the same API: call its ``start``, or pass it to ``ServerAppComponents``, or to
        the ``LegacyContext`` of a ``DefaultWorkflow()`` without arguments. Its other attributes are
        those of ``strategy``.

    Raises
    ------
    PlanError
        If the strategy reads the numbers of a single node's model: at once for Flower's own
        classes, and otherwise in the round in which it does, with the line. From ``start``, if an
        option rules out the masks of a new run on real peers, and ``secure=False`` is missing.

    Notes
    -----
    These stop the run:

    - A mean by hand with PyTorch or ``np.array(models)``, or of one reply among several. Sums,
      ``np.stack``, and ``np.sum``, ``np.mean`` or ``np.average`` of a list with ``axis=0`` work.
      So does reshaping a reply's array, but not transposing or concatenating it.
    - ``np.isinf`` or ``np.isfinite`` of a reply's array that has infinities. These and ``np.isnan``
      work on all other arrays, except private ones and those with NaN of a node without examples.
    - Adding a reply in place to an array of your own that has a second name or a view. Write
      ``total[i] = total[i] + ...``, or start from ``np.zeros_like`` of a reply's array.
    - A negative weight, replies of different training steps in one mean, pickling a reply, or a
      second ``ArrayRecord`` in it.
    - A second training within one of Flower's rounds, if the run has ``checkpoint``,
      ``evaluate_every``, ``should_stop`` or ``on_round``.
    - A loop outside the strategy's ``start``, before it sends a model.
    - A model with arrays that the first one for training did not have.

    These options let the nodes mix their models by a fixed rule: a sparse ``topology``, ``robust``,
    ``mixer``, ``max_staleness``, ``overlap``, ``algorithm``, ``momentum``, ``weighting="equal"``
    and the choco codecs. Your strategy then still chooses nodes and configs. The run stops if it
    drops or reweights replies, changes the mean or discards a round.

    With ``secure=True``, the nodes have summed their updates before your strategy gets the replies.
    It may change the mean, but the run stops if it drops, repeats or reweights replies, discards a
    round, sends a model a second time, asks a node twice, or gives the nodes of a round different
    models or configs. If a subclass gets mean counts of examples, two of them differ slightly, so
    that its weights show. After a skipped sum, all replies are failures.

    These differ from a run with a server:

    - The run starts with ``num-partitions`` nodes, or the strategy's minimum if that is larger.
      After ``join_timeout``, that minimum is enough if more than half of the nodes are there.
      Later ones join, unless you set ``admit_new_nodes=False`` or another option rules it out. It
      ends if the first local update fails everywhere.
    - If nodes leave, the run waits for the strategy's minimum only for ``join_timeout``, and then
      goes on with a warning. If many rounds were planned at once, the others first train a few more
      rounds.
    - If many rounds were planned at once, a node whose ClientApp has crashed misses the rounds
      until its new one has started, and a node that fails again and again pauses.
    - A reply with NaN or infinite values counts as a failure of its node, and does not spoil the
      mean.
    - If dropouts leave no safe way to repeat a masked sum, its replies become failures. If your own
      code has averaged them by then, that mean is the model which they were trained from.
    - If no round counts, ``result.arrays`` are the initial ones, and not empty. A run in which
      every masked sum was lost raises ``NoNodesLeft``.
    - Integer arrays get their true mean. The old API's FedAvg turns them into zeros, unless it has
      ``inplace=False``.
    - Only the first local update may return other shapes than it got.
    - Floats keep their initial dtype, or the wider one of the first replies, whichever one later
      replies or your strategy give them.
    - The run folder and the checkpoint have only the numbers and flat lists that ``evaluate_fn``
      returns; the result has all.
    - After ``resume``, your code is not called for the rounds before the checkpoint. It gets back
      the attributes, closures, globals and random generators that it has changed; the log names
      what cannot be stored. A class with its own ``start`` cannot resume.
    - A ``LegacyContext`` has an empty model in its state until the workflow's last round has ended.
      The ``round_timeout`` of its config applies, which Flower's workflow ignores.
    - ``compare="alone"`` uses the config of round 1, without what a subclass adds to it.

    Examples
    --------
    ::

        strategy = serverless(FedAdam(fraction_train=0.5, eta=0.01))
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=100)
    """
    return facade_for(strategy, topology, options)
