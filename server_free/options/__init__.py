"""The compatibility table: which option works with which strategy, runtime and other option.

``TABLE`` maps each option to rules that refuse it, ignore it or warn about it. Strategies call
:func:`refuse` as soon as they know their options, and :func:`check_run` once the runtime is known.
An option is applied wherever its row has no rule. docs/reference/options.md has the common
conflicts, so the message of a rule is often its only explanation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from logging import WARNING
from os import PathLike, fspath
from pathlib import Path
from typing import Any, ClassVar

from flwr_gossip.server_free.algorithms import Algorithm, get_algorithm
from flwr_gossip.server_free.algorithms.push_sum import PushSum
from flwr_gossip.server_free.algorithms.registry import keeps_noise
from flwr_gossip.server_free.compression.codec import AUTO, CHOICE, Codec
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import Teleport
from flwr_gossip.server_free.sections.secure_sums import UPDATE_BITS
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.topologies import Topology, num_parts, resized
from flwr_gossip.server_free.topologies.contacts import has_contacts

ChosenOptions = Mapping[str, Any]
"""Name -> value of the options that are not at their defaults."""


class OptionScope(Enum):
    """A strategy, runtime or callback to which a rule can apply. The value names it in messages.

    A run is in all scopes that describe it: for example, a search is also Teleportation.
    """

    TELEPORTATION = "Teleportation"
    SEARCH = "a search"
    DEPLOYMENT = "a deployment"
    SIMULATION = "Flower's simulation"
    SHARDED = "a simulation on Ray"
    IN_PROCESS = "a simulation in one process"
    FEW_WORKERS = "a simulation with fewer workers than nodes"
    CLOCK = "a run on a simulated network"
    SIMULATE = "the vectorized simulation"
    NO_NETWORK = "the vectorized simulation without a network"
    NETWORK = "the vectorized simulation with a network"
    EVALUATE_FN = "evaluate_fn"
    UNEVALUATED = "a run with fraction_evaluate=0 and no evaluate_fn"


@dataclass(frozen=True, slots=True)
class Option:
    """Matches an option that is not at its default and that passes ``test``, if given."""

    name: str
    values: str = ""  # describes the matching values, for readers of the table
    test: Callable[[ChosenOptions], bool] = lambda opts: True

    def is_in(self, options: ChosenOptions) -> bool:
        """Return whether ``options`` sets this option to a matching value."""
        return self.name in options and self.test(options)


@dataclass(frozen=True, slots=True)
class Off(Option):
    """Matches a flag that is left at its default, False."""

    values: str = "False"

    def is_in(self, options: ChosenOptions) -> bool:
        """Return whether the flag is not set."""
        return self.name not in options


@dataclass(frozen=True, slots=True)
class Rule:
    """A restriction on the option in whose row of the table it stands.

    Attributes
    ----------
    where : tuple of OptionScope, or Option
        The rule applies in any of these scopes, or in combination with this other option.
    why : str
        The reason and the remedy. With scopes, it starts with a verb, whose subject is the scope.
    only : Option, optional
        Limits the rule to certain values of the restricted option.
    unless : OptionScope, optional
        The rule does not apply to a run that is also in this scope.
    """

    where: tuple[OptionScope, ...] | Option
    why: str
    only: Option | None = None
    unless: OptionScope | None = None
    # The template of the message for a rule that applies in a scope.
    in_place: ClassVar[str] = "{option} is {value}, but {place} {why}"

    def message(self, option: str, options: ChosenOptions, scopes: tuple[OptionScope, ...]) -> str:
        """Return the text for the user, or "" if the rule does not concern this run."""
        value, other = _format_value(options[option]), self.where
        if self.unless in scopes:
            return ""
        if isinstance(other, Option):
            if not other.is_in(options):
                return ""
            other_value = _format_value(options.get(other.name, False))
            text = f"{option} is {value} and {other.name} {other_value}; {self.why}"
        elif scope := next((s.value for s in other if s in scopes), ""):
            text = self.in_place.format(option=option, value=value, place=scope, why=self.why)
        else:
            return ""
        return text if self.only is None or self.only.is_in(options) else ""


class Refused(Rule):
    """A rule that keeps the run from starting."""


class Ignored(Rule):
    """A rule under which the run logs a warning, and proceeds as if the option were not set."""

    in_place = "{option} is {value}, which has no effect: {place} {why}"


class Limited(Rule):
    """A rule under which the option is applied, with a warning that the result may surprise."""


def _graph(values: str, test: Callable[[Topology], bool]) -> Option:
    """Match a topology that passes ``test``. A spec does not match until it has been built."""

    def matches(options: ChosenOptions) -> bool:
        return isinstance(options["topology"], Topology) and test(options["topology"])

    return Option("topology", values, matches)


def _algorithm(options: ChosenOptions) -> Algorithm:
    algorithm = options["algorithm"]
    return algorithm if isinstance(algorithm, Algorithm) else get_algorithm(algorithm)


def _has_corrections(options: ChosenOptions) -> bool:
    """Return whether the algorithm has corrections that rely on the planned mixing matrix W."""
    algorithm = _algorithm(options)
    return bool(algorithm.mixed) or algorithm.needs_same_node or algorithm.needs_planned_weights


def _has_node_state(options: ChosenOptions) -> bool:
    algorithm = _algorithm(options)
    return bool(algorithm.local) or algorithm.uses_speeds


def _is_server_step(options: ChosenOptions) -> bool:
    return _algorithm(options).steps_after_mixing


def _is_unweighted_step(options: ChosenOptions) -> bool:
    return _is_server_step(options) and options.get("weighting") != "examples"


def _saves_elsewhere(opts: ChosenOptions) -> bool:
    return opts["checkpoint"] is not True and Path(opts["checkpoint"]) != Path(opts["resume"])


def _needs_equal_shares(options: ChosenOptions) -> bool:
    return _has_corrections(options) and not isinstance(_algorithm(options), PushSum)


def _is_sparse(options: ChosenOptions, name: str = "Teleportation's topology") -> bool:
    topology = options[name]
    return getattr(topology, "spec", topology) != "complete"


def _cannot_grow(topology: Topology) -> bool:
    larger = (resized(topology, topology.num_nodes + extra) for extra in (1, 2))
    return topology.spec == "alone" or not all(larger)


def _has_islands(options: ChosenOptions) -> bool:
    topology = options["topology"]
    # Contact traces have a rule of their own.
    if not isinstance(topology, Topology) or has_contacts(topology):
        return bool(topology == "alone")
    return num_parts(topology, range(topology.num_nodes)) > 1


_TELEPORTATION = (OptionScope.TELEPORTATION,)
_SEARCH = (OptionScope.SEARCH,)
_SIMULATE = (OptionScope.SIMULATE,)
_SHARED_PEER = (OptionScope.SIMULATION, OptionScope.SHARDED, OptionScope.IN_PROCESS)

# Matchers for particular values of an option.
_AUTO = Option("codec", '"auto"', lambda opts: opts["codec"] == AUTO)
_CHOCO = Option("codec", '"choco:..."', lambda opts: Codec(opts["codec"]).feeds_back)
_UPDATE = Option("codec", '"update:..."', lambda opts: Codec(opts["codec"]).sends_updates)
_NO_UPDATE = Option(
    "codec", 'other than "update:..."', lambda opts: opts["codec"] not in UPDATE_BITS
)
_DIRECT = Option(
    "codec", "without choco", lambda opts: opts["codec"] != AUTO and not _CHOCO.test(opts)
)
_CORRECTING = Option("algorithm", "with corrections", _has_corrections)
_SERVER_STEP = Option("algorithm", "of a server optimizer", _is_server_step)
_BY_SPEED = Option("algorithm", "of for_devices", lambda opts: _algorithm(opts).uses_speeds)
_CROSS_SITE = Option("compare", '"cross-site"', lambda opts: opts["compare"] == "cross-site")
_SPARSE = Option("topology", 'other than "complete"', lambda opts: _is_sparse(opts, "topology"))
_SPARSE_SLOTS = Option("Teleportation's topology", 'other than "complete"', _is_sparse)
_ALONE = Option("topology", '"alone"', lambda opts: opts["topology"] == "alone")
_CONTACTS = Option("topology", "of contacts", lambda opts: has_contacts(opts["topology"]))

# Fragments of messages, and rules that several rows share.
_ONE_OUT = "leave one of them out."
_EXACT = "a server optimizer needs the same exact average at all nodes"
_SAME_BASE = "updates need the same exact average at all nodes"
_ONE_SUM = "a secure sum needs all nodes of a round at once"
_SAME_START = "the nodes of a secure sum must all start from the same model"
_SAME_ROUND = f"a model must arrive in the round of its contact: {_ONE_OUT}"
_OTHER_LINKS = f"that needs links which the contacts do not have: {_ONE_OUT}"
_USE_GRID = "Leave it out, or run the app on an InProcessGrid."
_USE_FIXED = (
    "Differences need neighbours that never change: use Gossip over a fixed topology, or "
    "codec='bf16' or codec='block-int8:lossy'."
)

_SINGLY_STOCHASTIC = _graph(
    "of which only the rows or the columns sum to 1", lambda graph: graph._sums != "both"
)
_PLANNED = f"its state relies on the planned nodes and weights: {_ONE_OUT}"

_DEVICE_GRAPH = "for_devices has a graph and weights of its own: use Teleportation(momentum=0.8)."

_CUSTOM_CODE = (
    Refused(_BY_SPEED, _DEVICE_GRAPH),
    Refused(Option("secure"), f"a secure sum has fixed groups, and hides each model: {_ONE_OUT}"),
    Refused(Option("wait_for"), f"a late node's update needs one exact average: {_ONE_OUT}"),
    Refused(Option("overlap"), f"its rule is stable only with known weights: {_ONE_OUT}"),
    Refused(Option("robust"), f"clipping needs the planned neighbours and weights: {_ONE_OUT}"),
    Refused(Option("max_staleness"), f"nodes would skip the rule's rounds: {_ONE_OUT}"),
    Refused(Option("max_epsilon"), f"the budgets are counted for the built-in rules: {_ONE_OUT}"),
    Refused(_CORRECTING, f"{_PLANNED} momentum=0.7 works."),
    Refused(_SERVER_STEP, f"{_EXACT}: {_ONE_OUT}"),
    Refused(_CHOCO, f"{_PLANNED} codec='bf16' works."),
    Refused(_UPDATE, f"{_SAME_BASE}: use codec='bf16'."),
    Refused(
        _SEARCH, "trains its candidates by the built-in rules: use Teleportation(num_active=N)."
    ),
)
"""The rules for all user code that steers a round: ``configure_round``, a schedule or a mixer."""
_CUSTOM_SELECTION = (
    *_CUSTOM_CODE,
    Refused(Option("admit_new_nodes"), f"the rule is for a fixed number of nodes: {_ONE_OUT}"),
    Refused(_CONTACTS, f"the contacts decide who exchanges models: {_ONE_OUT}"),
)
_LOCAL_MODELS = f"each node then keeps a model of its own, and never gets the mean: {_ONE_OUT}"
_ALWAYS_EXACT = (
    "every round then ends with one mean anyway: write evaluate_every for average_every."
)
_NO_HOOKS = Refused(_SIMULATE, "calls no code of yours in a round. Use an InProcessGrid.")

_NO_CLIENTS = Ignored(_SIMULATE, f"runs no Flower clients. {_USE_GRID}")
_NO_SITES = Refused(_SIMULATE, f"has no sites whose updates it could hide. {_USE_GRID}")
_ONE_RUN = Refused(
    _SEARCH, "has a run for each candidate: use it with Teleportation(num_active=N)."
)
_BY_ARGUMENT = f"the argument takes precedence: {_ONE_OUT}"
_CHECKPOINTS = (
    Refused((OptionScope.SEARCH, OptionScope.SHARDED), "writes no checkpoints: leave it out."),
    Ignored(_SIMULATE, f"always starts anew, and writes no checkpoints. {_USE_GRID}"),
)

_PERIOD = Option("average_every", "with a number", lambda opts: opts["average_every"] != "auto")
_BUILT_IN = f"the averages need the built-in rounds: {_ONE_OUT}"
_AGAINST_AVERAGES = (
    Refused(Option("configure_round"), _BUILT_IN),
    Refused(Option("schedule"), _BUILT_IN),
    Refused(Option("mixer"), _LOCAL_MODELS),
    Refused(Option("robust"), _LOCAL_MODELS),
    Refused(Option("final_average"), _LOCAL_MODELS),
    Refused(_CONTACTS, _OTHER_LINKS),
    Refused(
        Option("topology", 'with islands, or "alone"', _has_islands),
        "a mean would join nodes that it keeps apart: leave average_every out.",
    ),
    Refused(Option("secure"), _ALWAYS_EXACT),
    Refused(Option("wait_for"), _ALWAYS_EXACT),
    Refused(_UPDATE, _ALWAYS_EXACT),
    Refused(_CHOCO, f"{_PLANNED} codec='bf16' works."),
    Refused(Option("algorithm"), f"{_PLANNED} momentum=0.7 works."),
    Refused(Option("overlap"), f"a node would not train from the mean: {_ONE_OUT}"),
    Refused(Option("max_staleness"), f"an exact mean waits for all nodes: {_ONE_OUT}"),
    Refused(Option("travelling"), f"those records cannot be averaged in parts: {_ONE_OUT}"),
    Refused(Option("fetch_models"), f"the mean is always that of all slots: {_ONE_OUT}"),
    _ONE_RUN,
)
"""Conflicts with periodic averaging: ``average_every=N`` is refused, and "auto" is turned off."""

TABLE: Mapping[str, tuple[Rule, ...]] = {
    "num_active": (
        Refused(
            _SIMULATE,
            "trains once, and a search several times: call simulate_search(...) with it instead.",
            Option("num_active", '"auto"', lambda opts: opts["num_active"] == "auto"),
        ),
    ),
    "configure_round": (*_CUSTOM_SELECTION, _NO_HOOKS),
    "schedule": _CUSTOM_SELECTION,
    "seed": (),
    "evaluate_every": (
        Ignored(Option("simulate's evaluate_every"), _BY_ARGUMENT),
        Ignored((OptionScope.UNEVALUATED,), "evaluates nothing. Leave it out."),
    ),
    "fraction_evaluate": (Ignored(_SIMULATE, "evaluates on its test_data only. Leave it out."),),
    "min_available_nodes": (_NO_CLIENTS,),
    "admit_new_nodes": (
        Refused(
            _graph('of a fixed size, or "alone"', _cannot_grow),
            "a new node would have no neighbours in it: leave the topology out, or take one for "
            "any number of nodes, such as 'ring' or 'complete'.",
        ),
        Refused(_CORRECTING, f"its corrections are made for a fixed set of nodes: {_ONE_OUT}"),
        _ONE_RUN,
        _NO_CLIENTS,
    ),
    "rounds_per_message": (
        Ignored(
            (OptionScope.SIMULATION, OptionScope.SHARDED, OptionScope.FEW_WORKERS),
            "may run clients one after another, so a message has one round. Leave it out.",
            Option("rounds_per_message", "above 1", lambda opts: opts["rounds_per_message"] > 1),
            unless=OptionScope.CLOCK,
        ),
        Ignored(_SIMULATE, "sends no messages. With a network, use its argument replan_every."),
    ),
    "fetch_models": (Ignored(_SIMULATE, "averages the models of all slots. Leave it out."),),
    "final_average": (
        Ignored(_SIMULATE, "evaluates both the slots' models and their mean. Leave it out."),
    ),
    "peer_timeout": (Ignored(_SIMULATE, "has an argument peer_timeout for networks. Use that."),),
    "join_timeout": (_NO_CLIENTS,),
    "weighting": (
        Refused(
            Option("robust"), f"a Byzantine client could claim any number of examples: {_ONE_OUT}"
        ),
        Refused(
            Option("mixer"),
            "the mixer decides on the weights: leave weighting out, and give the mixer shares = "
            "('num-examples',).",
        ),
        Refused(_CORRECTING, f"its corrections need equal weights: {_ONE_OUT}"),
        Refused(_BY_SPEED, "all devices have equal weight: use Teleportation without for_devices."),
        Refused(
            _graph("that is directed", lambda graph: not graph.symmetric),
            "only symmetric graphs keep a weighted mean: leave the topology out, or take one such "
            "as 'complete', 'base-graph:3' or 'ring'.",
        ),
        Refused(
            _SPARSE_SLOTS,
            "a sparse graph would give the nodes wrong shares: leave one of them out.",
        ),
    ),
    "algorithm": (
        Refused(
            _TELEPORTATION,
            "moves a slot to another node each round, and the algorithm corrects for the data of "
            "a slot's node; use momentum=0.7, or Gossip.",
            Option("algorithm", "for fixed nodes", lambda opts: _algorithm(opts).needs_same_node),
        ),
        Refused(
            (OptionScope.SEARCH, OptionScope.SIMULATE),
            "keeps no arrays at the nodes. Run Teleportation(num_active=N) on an InProcessGrid.",
            Option("algorithm", "of for_devices, or with local arrays", _has_node_state),
        ),
        Refused(
            _SINGLY_STOCHASTIC,
            "its corrections need nodes of equal weight: use 'push-sum' or momentum=0.7.",
            Option("algorithm", "with corrections, except push-sum", _needs_equal_shares),
        ),
        Refused(
            _SPARSE,
            f"{_EXACT}: use topology='complete', or FedAvg with momentum=0.7.",
            _SERVER_STEP,
        ),
        Refused(
            (OptionScope.SEARCH, OptionScope.SIMULATE),
            "takes no steps of a server optimizer. Run serverless(strategy) on an InProcessGrid.",
            _SERVER_STEP,
        ),
        Refused(
            (OptionScope.DEPLOYMENT, *_SHARED_PEER),
            "averages as Flower does only with weighting='examples': use that.",
            Option("algorithm", "of a server optimizer, unweighted", _is_unweighted_step),
        ),
    ),
    "momentum": (Refused(Option("algorithm"), f"momentum works only with d-sgd: {_ONE_OUT}"),),
    "overlap": (
        Refused(_CONTACTS, _SAME_ROUND),
        Refused(_SERVER_STEP, f"{_EXACT} before they train: leave overlap out, or use FedAvg."),
        Refused(
            Option("algorithm"),
            f"overlap has an update rule of its own: {_ONE_OUT} momentum=0.7 works with overlap.",
        ),
        Refused(Option("robust"), f"its rule is not known to be stable with clipping: {_ONE_OUT}"),
        Refused(Option("max_staleness"), f"its rule is made for a delay of one round: {_ONE_OUT}"),
        Refused(_SINGLY_STOCHASTIC, f"its rule needs nodes of equal weight: {_ONE_OUT}"),
        Refused(
            Option("travelling"),
            f"those records would arrive after the training that needs them: {_ONE_OUT} A node "
            "can keep its optimizer's state in context.state.",
        ),
        Refused(
            _ALONE,
            "the nodes exchange nothing: leave overlap out.",
        ),
        Refused(
            _TELEPORTATION,
            "gives a slot to another node each round, which cannot train before the model has "
            "arrived; use Gossip, in which all nodes train.",
        ),
    ),
    "robust": (
        Refused(Option("travelling"), f"nothing protects those records from poisoning: {_ONE_OUT}"),
        Refused(
            _CORRECTING,
            f"poisoned models can disturb the corrections: {_ONE_OUT} momentum=0.7 works with "
            "robust.",
        ),
        Refused(
            _TELEPORTATION,
            "would compare all models with a slot's own, and that one comes from another node, "
            "which may be Byzantine; use Gossip.",
        ),
    ),
    "max_staleness": (
        Refused(_CONTACTS, _SAME_ROUND),
        Refused(Option("robust"), f"a Byzantine client could make a node skip rounds: {_ONE_OUT}"),
        Refused(_SERVER_STEP, f"{_EXACT}: leave max_staleness out."),
        Refused(_CHOCO, f"error feedback needs the models of all rounds: {_ONE_OUT}"),
        Refused(_CORRECTING, f"its corrections need the models of all rounds: {_ONE_OUT}"),
        Refused(
            _TELEPORTATION,
            "continues from a slot's newest model, so it has to wait for it; use Gossip.",
        ),
        Ignored(
            (*_SHARED_PEER, OptionScope.NO_NETWORK),
            "waits for every model. Try it with a simulated network, or in a deployment.",
            unless=OptionScope.CLOCK,
        ),
    ),
    "wait_for": (
        Refused(
            _SPARSE,
            "a late node's update needs one exact average: use topology='complete', or "
            "max_staleness.",
        ),
        Refused(_SERVER_STEP, f"its momentum makes old updates unstable: {_ONE_OUT}"),
        Refused(Option("algorithm"), f"its state needs the models of all rounds: {_ONE_OUT}"),
        Refused(Option("momentum"), f"momentum makes old updates unstable: {_ONE_OUT}"),
        Refused(Option("overlap"), f"its rule is made for a delay of one round: {_ONE_OUT}"),
        Refused(Option("robust"), f"nothing would clip a poisoned old update: {_ONE_OUT}"),
        Refused(Option("max_staleness"), f"both decide what replaces a late model: {_ONE_OUT}"),
        Refused(Option("codec"), f"the updates of late nodes are not compressed: {_ONE_OUT}"),
        Refused(
            Option("travelling"),
            f"a late node's update lacks those records: {_ONE_OUT} A node can keep its "
            "optimizer's state in context.state.",
        ),
        Refused(
            _TELEPORTATION,
            "continues from each slot's model, so it has to wait for it; use "
            "serverless(FedAvg(fraction_train=...)).",
        ),
        Refused(_SIMULATE, f"waits for all nodes. {_USE_GRID}"),
        Limited(
            _SHARED_PEER,
            "waits for all nodes. Try it with a simulated network, or in a deployment.",
            unless=OptionScope.CLOCK,
        ),
    ),
    "secure": (
        Refused(
            _SPARSE,
            f"{_ONE_SUM}: use topology='complete'.",
        ),
        Refused(
            _SPARSE_SLOTS,
            f"{_ONE_SUM}: leave the topology out.",
        ),
        Refused(Option("robust"), f"clipping has to compare single models: {_ONE_OUT}"),
        Refused(Option("max_staleness"), f"{_ONE_SUM}: {_ONE_OUT}"),
        Refused(Option("wait_for"), f"a late node's update would be in several sums: {_ONE_OUT}"),
        Refused(Option("overlap"), f"a node would go on from its own update: {_ONE_OUT}"),
        Refused(
            Option(
                "algorithm", "other than a server optimizer", lambda opts: not _is_server_step(opts)
            ),
            f"{_SAME_START}: {_ONE_OUT}",
        ),
        Refused(Option("momentum"), f"{_SAME_START}: use serverless(FedAvgM(...)) for momentum."),
        Refused(
            _NO_UPDATE,
            "masked numbers cannot be compressed: use codec='update:int8' or 'update:int4'.",
        ),
        Refused(
            Option("travelling"),
            f"those records would travel unmasked: {_ONE_OUT} A node can keep its optimizer's "
            "state in context.state.",
        ),
        Refused(Option("compare"), f"the nodes would publish what they train alone: {_ONE_OUT}"),
        Refused(
            _SEARCH,
            "would sum over other groups from the same model: use Teleportation(num_active=N).",
        ),
        _NO_SITES,
    ),
    "site_metrics": (
        Ignored(Off("secure"), "each node reports its own metrics anyway: leave it out."),
        _NO_SITES,
    ),
    "codec": (
        Refused(
            _SERVER_STEP,
            "its step would amplify the errors of rounded models: use codec='update:int8'.",
            _NO_UPDATE,
        ),
        Refused(_TELEPORTATION, f"has other active nodes in each round. {_USE_FIXED}", _CHOCO),
        Refused(
            _graph("that changes", lambda graph: graph.period != 1),
            f"a node has other neighbours each round. {_USE_FIXED}",
            _CHOCO,
        ),
        Refused(
            _SINGLY_STOCHASTIC, "error feedback needs nodes of equal weight: use 'bf16'.", _CHOCO
        ),
        Refused(_SIMULATE, "has no error feedback. Use another codec or an InProcessGrid.", _CHOCO),
        Refused(
            _SPARSE,
            f"{_SAME_BASE}: use topology='complete', or codec='bf16'.",
            _UPDATE,
        ),
        Refused(
            _SPARSE_SLOTS,
            f"{_SAME_BASE}: use topology='complete', or codec='bf16'.",
            _UPDATE,
        ),
        Refused(Option("robust"), f"{_SAME_BASE}: {_ONE_OUT}", _UPDATE),
        Refused(Option("max_staleness"), f"{_SAME_BASE}: {_ONE_OUT}", _UPDATE),
        Refused(_CORRECTING, f"{_SAME_BASE}: {_ONE_OUT}", _UPDATE),
        Refused(_BY_SPEED, f"{_SAME_BASE}: use codec='bf16'.", _UPDATE),
        Refused(
            (OptionScope.SEARCH, OptionScope.SIMULATE),
            "sends no updates. Use codec='bf16', or Gossip on an InProcessGrid.",
            _UPDATE,
        ),
        Refused((OptionScope.NETWORK,), f"cannot choose: name one of {', '.join(CHOICE)}.", _AUTO),
        Ignored(
            (*_SHARED_PEER, OptionScope.NO_NETWORK),
            "has no transfers to measure. To compress the models, name a codec such as 'bf16'.",
            _AUTO,
            unless=OptionScope.CLOCK,
        ),
        Limited(
            Option(
                "algorithm", "without after_rounding", lambda opts: keeps_noise(_algorithm(opts))
            ),
            "rounding errors may add up in its state: give it that method, or use 'choco:bf16'.",
            _DIRECT,
        ),
        Limited(
            _TELEPORTATION,
            "saves less with it: a node that was idle fetches the last average uncompressed.",
            _UPDATE,
        ),
    ),
    "unreachable": (
        Ignored((*_SHARED_PEER, *_SIMULATE), "has no connections to test. Leave it out."),
    ),
    "relay": (Ignored((*_SHARED_PEER, *_SIMULATE), "has no connections to relay. Leave it out."),),
    "compare": (
        Refused(_CONTACTS, _OTHER_LINKS, _CROSS_SITE),
        Refused(Option("fraction_evaluate"), "all nodes have to evaluate: leave that one out."),
        Refused(
            _ALONE,
            "the nodes train alone already: choose another topology, or leave compare out.",
        ),
        _ONE_RUN,
        Ignored(_SIMULATE, "trains once. To compare, call it with Gossip('alone') too."),
    ),
    "folder": (Ignored(Option("simulate's folder"), _BY_ARGUMENT),),
    "tensorboard": (
        Ignored(_SIMULATE, "writes no event files. Use plot_histories or result.to_pandas()."),
        Ignored(
            Option("folder", '""', lambda opts: not opts["folder"]),
            "no event files are written without a run folder: name one.",
        ),
    ),
    "checkpoint": _CHECKPOINTS,
    "resume": (
        Refused(
            Option("checkpoint", "in another folder", _saves_elsewhere),
            "a resumed run saves its checkpoints where it found them: leave checkpoint out.",
        ),
        *_CHECKPOINTS,
        Refused((OptionScope.CLOCK,), "starts at time 0: leave resume out, or the network."),
    ),
    "travelling": (Ignored(_SIMULATE, "has no records. Use its argument momentum_travels."),),
    "private": (
        Refused(_SIMULATE, f"averages all parameters. {_USE_GRID}"),
        Refused(
            _SEARCH, "would share private layers among candidates: use Teleportation(num_active=N)."
        ),
        Refused(
            _CROSS_SITE,
            "nodes would test the others' models with their own layers: write compare='alone'.",
        ),
        Limited(
            (OptionScope.EVALUATE_FN,),
            "gets the private layers with their initial values. Use the nodes' evaluation.",
        ),
    ),
    "unreturned": (Ignored(_SIMULATE, "trains the whole model. Leave it out."),),
    "roles": (Ignored(_SIMULATE, "mixes only parameters, which are weights. Leave it out."),),
    "max_epsilon": (
        Refused(
            _CROSS_SITE,
            "the others also get the models that a node trains alone, beyond its budget: "
            "write compare='alone'.",
        ),
        Refused(_SEARCH, "trains several times, and the budget is for one: leave max_epsilon out."),
        Ignored(_SIMULATE, "adds no noise and does NOT enforce a budget. Use an InProcessGrid."),
    ),
    "weighted_by_key": (_NO_CLIENTS,),
    "arrayrecord_key": (_NO_CLIENTS,),
    "configrecord_key": (_NO_CLIENTS,),
    "train_metrics_aggr_fn": (_NO_CLIENTS,),
    "evaluate_metrics_aggr_fn": (_NO_CLIENTS,),
    "mixer": (
        *_CUSTOM_CODE,
        Refused(Option("travelling"), f"a mixer gets only the models: {_ONE_OUT}"),
        _NO_HOOKS,
    ),
    "average_every": (
        *(replace(rule, only=_PERIOD) for rule in _AGAINST_AVERAGES),
        Limited(
            _SEARCH, "trains its candidates without periodic averages, which can cost accuracy."
        ),
    ),
}


def refuse(options: ChosenOptions, *scopes: OptionScope, only: str = "") -> None:
    """Raise ``PlanError`` if the table refuses the options together, or in one of the scopes.

    ``only`` limits that to the rules of one option.
    """
    for option, rule, message in _matches(options, scopes):
        if isinstance(rule, Refused) and only in ("", option):
            raise PlanError(message)


def obstacle_to_averages(options: ChosenOptions) -> str:
    """Return the name of an option that rules out periodic averages, or ""."""
    conflicts = (rule.where for rule in _AGAINST_AVERAGES if isinstance(rule.where, Option))
    return next((option.name for option in conflicts if option.is_in(options)), "")


def obstacle_to_growth(plan: Plan, opts: ChosenOptions) -> str:
    """Return the name of an option that rules out new nodes, or ""."""
    opts = {**opts, "admit_new_nodes": True}
    if not plan.has_idle_nodes and not isinstance(plan.schedule, Teleport):
        opts["topology"] = plan.topology  # a new node needs a slot in it
    for option, rule, _ in _matches(opts, ()):
        if isinstance(rule, Refused) and isinstance(rule.where, Option):
            return rule.where.name if option == "admit_new_nodes" else option
    return ""


def warn_without_averages(plan: Plan, options: ChosenOptions) -> None:
    """Warn if a conflict has turned ``average_every="auto"`` off, unless all rounds are exact."""
    is_wanted = options.get("average_every") == "auto"
    obstacle = is_wanted and obstacle_to_averages({**options, "topology": plan.topology})
    is_exact = plan.is_complete and plan._is_linear and not plan.algorithm.overlaps
    if obstacle and not (is_exact and plan.is_known_ahead):
        text = (
            "average_every is 'auto', but %s rules out periodic averages. The run takes none, "
            "which can cost accuracy, above all in short runs. "
            "To accept that, delete average_every, and keep or set evaluate_every."
        )
        log(WARNING, text, "for_devices" if plan.algorithm.uses_speeds else obstacle)


def check_run(options: ChosenOptions, *scopes: OptionScope) -> ChosenOptions:
    """Log a warning for each option that matches a rule; return the options that are not ignored.

    Call it once for each run that the user starts. Raises ``PlanError`` as :func:`refuse` does.
    """
    refuse(options, *scopes)
    matched: dict[str, Rule] = {}
    for option, rule, message in _matches(options, scopes):
        if option not in matched:
            matched[option] = rule
            log(WARNING, "%s", message)
    return {name: v for name, v in options.items() if not isinstance(matched.get(name), Ignored)}


def _matches(
    options: ChosenOptions, scopes: tuple[OptionScope, ...]
) -> Iterator[tuple[str, Rule, str]]:
    """Yield (option, rule, message) for each rule that applies, in the order of the table."""
    for option, rules in TABLE.items():
        for rule in rules if option in options else ():
            if message := rule.message(option, options, scopes):
                yield option, rule, message


def _format_value(value: object) -> str:
    """Return a value as the user has written it."""
    if isinstance(value, Topology):
        return repr(value.spec)
    if isinstance(value, PathLike):
        return repr(fspath(value))
    literal = list(value) if isinstance(value, tuple) else value
    return getattr(value, "__qualname__", None) or repr(literal)
