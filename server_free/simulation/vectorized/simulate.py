"""The vectorized simulation: decentralized training of one torch model on all nodes at once.

The slots' models are the rows of one matrix. A round is the definition that all runtimes share,
in matrix form::

    Z = W_{t-1} H;   H[s] = train(Z[s]) on the data of node A_t[s]

This covers decentralized SGD (Lian et al. 2017, arXiv:1705.09056), with one row for each of the n
nodes, and Teleportation (Takezawa & Stich, ICLR 2025, arXiv:2501.15259, Algorithm 1), with one row
for each of the k slots.
"""

from __future__ import annotations

import math
import os
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import INFO, WARNING

import torch
from torch import nn

from flwr_gossip.server_free.algorithms import check_algorithm
from flwr_gossip.server_free.algorithms.registry import warn_of_bias
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.roles import Roles, small_size
from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.compression import coded_bytes
from flwr_gossip.server_free.compression.codec import Codec
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options import OptionScope, refuse
from flwr_gossip.server_free.plans import Plan, auto_period
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.runs.verdict import Verdict, expects_outages, few_trainers
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.distributions import Floats
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.timeline import Timeline
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.validation import check_int, check_number

from .batched import BatchedModel, LossFunction
from .evaluator import Evaluator, Metric, consensus_distance, mean_model, spread
from .history import SimulationResult, run_record
from .jsonl import Record
from .mixer import Compression
from .node_data import NodeData, Pair
from .planners import PEER_TIMEOUT, Planner, applied_options, plan_of
from .row_check import check_rows
from .sgd import SGD, LearningRate
from .trainer import Trainer


def simulate(
    model: nn.Module,
    loss: LossFunction,
    data: NodeData | Sequence[Pair],
    strategy: Planner | Plan,
    *,
    num_rounds: int,
    learning_rate: LearningRate,
    batch_size: int = 32,
    local_steps: int = 1,
    momentum: float = 0.0,
    momentum_travels: bool = True,
    weight_decay: float = 0.0,
    seed: int = 0,
    test_data: Pair | None = None,
    metrics: Mapping[str, Metric] | None = None,
    evaluate_every: int | None = None,
    evaluate_nodes: bool = False,
    device: str | torch.device | None = None,
    chunk_nodes: int | None = None,
    progress: bool | None = None,
    folder: str | os.PathLike[str] | None = None,
    network: Network | None = None,
    max_seconds: float | None = None,
    peer_timeout: float = PEER_TIMEOUT,
    replan_every: int | None = None,
) -> SimulationResult:
    """Train a model on all nodes of a decentralized network, in this process.

    In each round, every active node starts from the mixed model of its slot and takes
    ``local_steps`` steps of SGD on its own data. Then the slots' models are mixed according to the
    topology. The memory and time of a round grow with the number of slots (k in Teleportation),
    not with the number of nodes.

    It mixes only the parameters that require a gradient, and treats them all as weights. It warns
    of two parameters that share their memory, and of those that get no gradient if weight decay or
    a codec would change them. Its result has a ``verdict``, which says if the final model is
    untrained, if no model arrived, or if a node of Gossip never trained.

    The strategy's ``codec`` is applied to the models, and their size is the codec's usual one.

    Parameters
    ----------
    model : torch.nn.Module
        The initial model of all slots; it is not changed. Parameters that require a gradient are
        trained in their own dtype, which must be float32 for all or float64 for all. Other
        parameters and buffers stay as they are. Training uses the model's current mode (train or
        eval), evaluation uses eval mode. A forward pass that changes buffers (BatchNorm) or draws
        random numbers (Dropout) is rejected. The outputs and the loss must depend on nothing but
        their arguments.
    loss : callable
        ``(outputs, targets) -> scalar``, the mean over the batch.
    data : NodeData, or sequence of n pairs (inputs, targets)
        The samples of each node, at least one, as tensors or numpy arrays with samples along the
        first axis. Floats are cast to the model's dtype, integer targets to int64.
    strategy : Gossip, Teleportation, another object with ``plan``, or Plan
        Decides which nodes are active and which slots exchange models. Each of its options that has
        no effect here gets a warning, ``max_epsilon`` for example; see
        docs/reference/options.md.
    num_rounds : int
        Rounds T, 0 or more.
    learning_rate : float or callable
        0 or more. A callable takes the round (from 1) and returns the rate.
    batch_size : int (default: 32)
        Samples in a batch. They are drawn without replacement and depend only on (seed, round,
        step, node). A node with at most this many samples uses all of them in every step.
    local_steps : int (default: 1)
        SGD steps that a node takes in a round.
    momentum : float (default: 0.0)
        Heavy-ball momentum in [0, 1), as ``torch.optim.SGD`` defines it.
    momentum_travels : bool (default: True)
        If true, the momentum buffer belongs to the slot: it is handed over with the slot's model,
        but not mixed. If false, it stays on the node. This takes memory for every node that was
        ever active, and with Teleportation the buffer is about n/k rounds old when it is used.
    weight_decay : float (default: 0.0)
        Times the parameters, added to the gradient, as in ``torch.optim.SGD``.
    seed : int (default: 0)
        Seed of the batches. The strategy has a seed of its own.
    test_data : (inputs, targets), optional
        Test set on which the mixed model of every slot, and the mean of these models, is evaluated.
    metrics : mapping of str to callable, optional
        Name -> ``(outputs, targets) -> number`` on the whole test set. By default "loss" and,
        for integer targets, "accuracy".
    evaluate_every : int, optional
        Rounds between evaluations; by default the strategy's, or about ten in a run. The last round
        is always evaluated.
    evaluate_nodes : bool (default: False)
        Whether to evaluate the newest mixed model of each of the n nodes too. That of an idle node
        is the one from which it trained last. This takes memory for n models.
    device : str or torch.device, optional
        By default the device of the model's parameters.
    chunk_nodes : int, optional
        Number of slots that are trained at once, in multiples of 16. It affects speed and memory;
        the results are identical bit for bit. By default a chunk fits into the CPU's cache.
    progress : bool, optional
        Whether to display the progress of the run; by default, if stderr is a terminal.
    folder : str or Path, optional
        Folder for the run's record, which ``flwr-gossip watch`` and ``read_run`` read. If it
        already holds a run, a number is added to its name. By default the strategy's, if any.
    network : Network, optional
        Simulates how fast nodes compute and send, when they are offline and which transfers fail.
        The history then has simulated seconds, and the result has the usage of each node. Models
        that do not arrive are missing from the mixing, as in a deployment. If the strategy has
        ``max_staleness``, nodes do not wait for slow ones, which skip rounds and do not count as
        ``active`` in them.
    max_seconds : float, optional
        Simulated seconds after which the training ends, if that is before ``num_rounds``. Only
        rounds whose exchange would be over by then in a longer training are counted. After the last
        round, the exchange itself can take longer: nodes then send each other whole models.
    peer_timeout : float (default: 10.0)
        Simulated seconds that others wait for a node that is offline or for a failed transfer.
    replan_every : int, optional
        After every so many rounds, the server learns which nodes are online and plans
        with these only. By default it plans the whole run at once.

    Returns
    -------
    SimulationResult
        The history, the slots' mixed models after the last round, and the plan. Training that
        diverges ends early, and ``diverged_at`` is the round in which it did.

    Raises
    ------
    PlanError
        If a setting, the data or the plan is invalid.
    RunError
        If the folder is not writable.
    ModelError
        If the model or the loss function cannot be trained this way.

    Notes
    -----
    On the CPU a run is reproducible bit for bit. The same arguments give the same history and
    models in every process, for any ``chunk_nodes``, as long as the machine, the number of threads
    and the versions of torch and numpy are the same. If one of these changes, sums are added up in
    a different order. On CUDA all random draws are reproducible too, but sums only if torch's
    kernels are deterministic.

    If several programs share the cores, limit each run to one thread
    (``torch.set_num_threads(1)``). Otherwise threads wait for each other in every operation, which
    can take ten times as long.

    Examples
    --------
    ::

        result = simulate(Net(), torch.nn.functional.cross_entropy, data,
                          Teleportation(num_active=16), num_rounds=500, learning_rate=0.1,
                          test_data=(test_inputs, test_labels))
        result.to_pandas().dropna().plot("round", "test_accuracy")
    """
    num_rounds = check_int("num_rounds", num_rounds, minimum=0)
    optimizer = SGD(learning_rate, momentum, weight_decay, momentum_travels)
    batched = BatchedModel(model, loss, device)
    node_data = data if isinstance(data, NodeData) else NodeData.from_pairs(data)
    node_data = node_data.placed(batched.start.device, batched.layout.dtype)
    plan = plan_of(strategy, node_data.num_nodes, num_rounds)
    options = applied_options(
        strategy,
        network,
        batched.layout.signature,
        evaluate_every=evaluate_every,
        folder=folder,
        peer_timeout=peer_timeout,
    )
    if test_data is None and metrics is not None:
        raise PlanError("metrics are given without test_data to compute them on; give both.")
    if test_data is None and evaluate_nodes:
        raise PlanError("evaluate_nodes is True, but there are no test_data; give both.")
    batched.check(node_data.inputs[:2], node_data.targets[:2])
    batched.check_batches(*node_data.extremes())
    if weight_decay:
        batched.warn_of_unused(node_data.inputs[:2], node_data.targets[:2])
    evaluator = None
    if test_data is not None:
        evaluator = Evaluator(batched, "test_data", test_data, metrics)
    # Also check the algorithm of a plan that was passed without options.
    refuse({"algorithm": plan.algorithm}, OptionScope.SIMULATE)
    check_algorithm(plan.algorithm, batched.start[None].clone())
    if plan.num_slots > 1:
        check_rows(plan.algorithm, batched.start)
    # On a network, nodes that average exactly share the work, as in a deployment.
    in_parts = network is not None and not options.max_staleness
    whole_bytes = batched.layout.num_bytes if in_parts else 0
    quantizer = Codec(options.codec).quantizer
    arrays = parts.empty(batched.layout.signature)
    roles = Roles(small=small_size(arrays))
    compression = None
    if quantizer is not None:
        initial = batched.start.cpu().numpy()
        exact = {name for name, array in arrays.items() if array.size <= roles.small}
        compression = Compression(
            quantizer, options.seed, batched.layout, initial, exact, whole_bytes, network
        )
    array_bytes = coded_bytes(arrays, quantizer, roles)
    model_bytes = (1 + len(plan.algorithm.mixed)) * array_bytes
    last_bytes = (1 + len(plan.algorithm.mixed)) * batched.layout.num_bytes
    slot_bytes = len(plan.algorithm.own) * batched.layout.num_bytes
    if optimizer.momentum and momentum_travels:
        slot_bytes += batched.layout.num_bytes
    check_number("peer_timeout", peer_timeout)
    folder = options.folder if folder is None else folder
    timeline = None
    if isinstance(network, Network):
        _check_network(network)
        new_timeline = partial(
            Timeline,
            model_bytes=model_bytes,
            last_bytes=last_bytes,
            has_codec=quantizer is not None,
            slot_bytes=slot_bytes,
            whole_bytes=whole_bytes,
            local_steps=local_steps,
            timeout_s=peer_timeout,
            replan_every=replan_every,
            max_staleness=options.max_staleness,
        )
        if max_seconds is not None:
            num_rounds = _rounds_within(max_seconds, plan, partial(new_timeline, network))
            plan = replace(plan, num_rounds=num_rounds)
        timeline = new_timeline(network, plan)
        timeline.states = DeviceStates(plan.num_nodes, network.online) if folder else None
    elif network is not None:
        raise PlanError(
            "network must be a Network, such as Network.lan(), Network.home(), read_network(path) "
            f"or Network(...), got {network!r}."
        )
    elif replan_every is not None:
        raise PlanError(
            f"replan_every is {replan_every!r}, but without a network all nodes are always "
            "online: give a network with an availability, or leave replan_every out."
        )
    elif max_seconds is not None:
        raise PlanError(
            f"max_seconds is {max_seconds!r}, but only a simulated network has seconds: give a "
            "network, or leave max_seconds out."
        )
    if evaluate_every is None:
        evaluate_every = options.evaluate_every or plan.average_every or auto_period(num_rounds)
    evaluate_every = check_int("evaluate_every", evaluate_every)
    trainer = Trainer(
        plan,
        batched,
        node_data,
        optimizer,
        timeline,
        compression,
        batch_size=batch_size,
        local_steps=local_steps,
        seed=seed,
        chunk_nodes=chunk_nodes,
        model_bytes=model_bytes,
        last_bytes=last_bytes,
        slot_bytes=slot_bytes,
        keeps_all=evaluate_nodes,
        is_weighted=options.weighting == EXAMPLES,
    )
    history: list[Record] = []
    slot_metrics: dict[str, Floats] = {}
    diverged_at = None
    with run_record(plan, batched.layout, folder, progress, timeline) as run:
        for round in range(1, num_rounds + 1):
            record = trainer.run(round)
            finite = math.isfinite(record["train_loss"]) or not record["active"]
            if finite and (round == num_rounds or round % evaluate_every == 0):
                z = trainer.mixed()
                record["consensus_distance"] = consensus_distance(z)
                if evaluator is not None:
                    slot_metrics = evaluator.slots(z)
                    record |= evaluator.record(
                        mean_model(z, trainer.mixer.shares(round)), slot_metrics
                    )
                    if evaluate_nodes:
                        record |= spread("nodes", evaluator.slots(trainer.of_nodes(z)))
                del z  # with some algorithms, it is a copy of all models
                finite = math.isfinite(record["consensus_distance"])
            history.append(record)
            run.take(record)
            if not finite:
                diverged_at = round
                break
        result = SimulationResult(
            history,
            batched.layout.compact(trainer.mixed()),
            batched.layout,
            plan if timeline is None else timeline.plan,
            diverged_at,
            batched.model,
            dict(trainer.usage),
            slot_metrics,
            trainer.mixer.shares(len(history)) if history else None,
            _verdict(trainer, history, network),
        )
        run.finish(result)
    if any(record.get("missing") or record["active"] < plan.num_slots for record in history):
        warn_of_bias(plan.algorithm)
    if note := result.verdict.outage_note:
        log(INFO, "%s", note)
    if text := str(result.verdict):
        log(WARNING, "%s", text)
    return result


def _check_network(network: Network) -> None:
    """Raise ``PlanError`` for the fields of a network that describe the costs of a Flower app."""
    for name in ("compute_per", "message_s", "server_bytes_per_s"):
        if (value := getattr(network, name)) != getattr(Network(), name):
            raise PlanError(
                f"the network's {name} is {value!r}, but the vectorized simulation has no "
                "ClientApp and no server: leave it out, or run the app on an InProcessGrid."
            )


def _verdict(trainer: Trainer, history: Sequence[Record], network: Network | None) -> Verdict:
    plan, usage = trainer.plan, trainer.usage
    # Of idle nodes it is not known whether they would have had a turn.
    expected = range(plan.num_nodes) if usage and not plan.has_idle_nodes else ()
    is_missing = any(record.get("missing") for record in history)
    trained = [node for node, u in usage.items() if u.rounds]
    verdict = Verdict(
        no_exchange=is_missing and not any(u.received for u in usage.values()),
        is_untrained=bool(history) and not trainer.has_learned,
        few_trainers=few_trainers(trained, plan),
        left_out=tuple(node for node in expected if node not in usage or not usage[node].rounds),
        num_compared=plan.num_slots,
        rounds_apart=trainer.rounds_apart,
        expects_outages=network is not None and expects_outages(described(network), ()),
    )
    return trainer.missing.added_to(verdict, len(history))


def _rounds_within(max_seconds: float, plan: Plan, new_timeline: Callable[[Plan], Timeline]) -> int:
    check_number("max_seconds", max_seconds)
    if not plan.num_rounds:
        return 0
    timeline = new_timeline(plan)
    num_rounds = timeline.rounds_within(max_seconds)
    if timeline.max_staleness:
        # The others wait for slow nodes in the last round, so a run of these rounds takes longer.
        num_rounds = bisect_left(
            range(1, num_rounds + 1),
            True,
            key=lambda n: new_timeline(replace(plan, num_rounds=n)).rounds_within(max_seconds) < n,
        )
    elif timeline.last_bytes > timeline.model_bytes:  # the last exchange takes longer than others
        while num_rounds:
            shorter = new_timeline(replace(plan, num_rounds=num_rounds))
            if shorter.rounds_within(max_seconds) == num_rounds:
                break
            num_rounds -= 1
    if num_rounds:
        return num_rounds
    raise PlanError(
        "max_seconds must cover at least one round, "
        f"got {max_seconds!r}: the first round takes longer."
    )
