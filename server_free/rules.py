"""Public types with which users customize node selection and model aggregation.

A strategy's ``configure_round`` runs at the ServerApp, and returns a :class:`Round`. A
:class:`Mixer` runs at each node, and replaces the weighted mean. It is sent as its class name and
fields (:class:`MixerSpec`), never as code, and each node imports the class itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass, field, is_dataclass
from functools import reduce
from importlib import import_module
from inspect import getattr_static
from typing import Any

import msgspec
import numpy as np

from .errors import PlanError, one_line
from .files import to_json
from .sites.approved_site import is_approved, is_approving


@dataclass(frozen=True)
class Round:
    """The nodes that train in a round, and the weights with which their models are mixed.

    Attributes
    ----------
    active : sequence of int
        ``active[i]`` is the node that trains model i, which is called slot i. For example,
        ``[4, -1]`` gives model 0 to node 4, and skips model 1 and any further ones. In Gossip, only
        node i can hold slot i. In Teleportation, any node can hold any one slot.
    weights : mapping of int to mapping
        Slot -> {slot: weight}, for the models that this round trains. The next node in a slot
        starts from this sum, so the weights of each slot are at least 0, and add up to 1.

        A weight for a slot without a node goes to the slot that mixes. A slot without a node loses
        its model, and continues from the other slots in its weights, or else from its planned
        neighbours. The planned weights are fitted to the slots that have a node, so that these have
        equal weight.
    """

    active: Sequence[int]
    weights: Mapping[int, Mapping[int, float]]


@dataclass(frozen=True)
class NodeStatus:
    """What the ServerApp knows about a node. Unknown values are None.

    Attributes
    ----------
    name : str, optional
        The ``peer-name`` in its node-config.
    last_round : int, optional
        The last round that it has trained.
    metrics : mapping of str to number or list
        The metrics of that training, and of the mixer before it. Empty until it has trained.
    seconds : float, optional
        The time of that training; on a simulated network, the simulated one.
    uplink : float, optional
        The bytes per second at which it sends. Real peers time only large models.
    last_failure : int, optional
        The last round in which it was active, but has not trained.
    """

    name: str | None = None
    last_round: int | None = None
    metrics: Mapping[str, Any] = field(default_factory=dict)
    seconds: float | None = None
    uplink: float | None = None
    last_failure: int | None = None


@dataclass(frozen=True)
class Received:
    """A trained model with the names, shapes and dtypes of the run, and with valid numbers.

    Attributes
    ----------
    node, round : int
        The node that has trained it, and the round in which it did.
    weight : float
        Its weight in the topology. The weights add up to less than 1 if models are missing.
    arrays : mapping of str to ndarray
        Copies that the mixer may change, with the initial arrays' names and no private layers.
    metrics : mapping of str to float
        The metrics that ``Mixer.shares`` names. They are finite, but a node can claim any value.
    """

    node: int
    round: int
    weight: float
    arrays: Mapping[str, np.ndarray]
    metrics: Mapping[str, float]


class Mixer:
    """Base class of rules that replace the weighted mean at each node: ``Gossip(mixer=Mine())``.

    Define the class in a module that all nodes have. If it has parameters, make it a dataclass
    with numbers, text, lists or dicts as its fields. Each call gets a new object.

    Attributes
    ----------
    shares : tuple of str
        The train metrics that travel with a model. A local update without one of them has failed.
    """

    shares: tuple[str, ...] = ()

    def mix(
        self, own: Received | None, others: Sequence[Received], context: Any
    ) -> tuple[dict[str, np.ndarray], dict[str, float]]:
        """Return the mixed model, and metrics for ``result.mixer_metrics``.

        The arrays need the names and shapes of the received ones, and get their dtypes. An error or
        other arrays count as a failed training. If no model has arrived, there is no call, unless
        their mixers have failed: it is then tried again with the models that those nodes have kept.

        Parameters
        ----------
        own : Received, optional
            The model of the same slot, unless it is missing. In Teleportation, another node has
            trained it.
        others : sequence of Received
            The neighbours' models that have arrived, in the order of their slots; perhaps none.
        context : Context
            The node's context, for its data and for keeping state in ``context.state``. Changes
            count only in the one call before each local update. Calls for an evaluation, a mean or
            the final model get a copy.
        """
        raise NotImplementedError

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


def import_class(role: str, name: str) -> Any:
    """Import a user's class by a ``name`` such as "my_app.rules:Mine"; raises ``PlanError``.

    ``role``, such as "mixer", is for errors. A site that runs only approved apps refuses other
    modules.
    """
    module, _, attribute = name.partition(":")
    if is_approving() and not is_approved(module):
        raise PlanError(
            f"the {role} {name!r:.200} is not part of the app that this site has approved. Define "
            "it in a module of the app, or import its module in that of the ClientApp."
        )
    # A package's __getattr__ may import further modules.
    get = getattr_static if is_approving() else getattr
    try:
        return reduce(get, attribute.split("."), import_module(module))
    except Exception as error:
        raise PlanError(
            f"cannot import the {role} {name!r} ({one_line(error)}); define it at the top "
            "level of a module of your app, that all nodes have."
        ) from None


class MixerSpec(msgspec.Struct, frozen=True):
    """A mixer as it is sent and stored. Only :meth:`make` imports the user's code."""

    name: str
    options: dict[str, Any] = {}
    shares: tuple[str, ...] = ()

    @staticmethod
    def of(mixer: object) -> MixerSpec:
        """Describe a mixer; raise ``PlanError`` unless nodes can rebuild an equal mixer."""
        if not isinstance(mixer, Mixer) or type(mixer).mix is Mixer.mix:
            raise PlanError(
                "mixer must be an instance of a subclass of flwr_gossip.Mixer with a mix method, "
                f"as in mixer=Mine(), got {mixer!r}."
            )
        mixer_cls, shares = type(mixer), mixer.shares
        if not (isinstance(shares, tuple | list) and all(isinstance(name, str) for name in shares)):
            raise PlanError(
                f"{mixer_cls.__name__}.shares must be a tuple of names, such as ('loss',), "
                f"got {shares!r}."
            )
        fields: dict[str, Any] = asdict(mixer) if is_dataclass(mixer) else {}
        options = msgspec.json.decode(to_json(fields))
        spec = MixerSpec(f"{mixer_cls.__module__}:{mixer_cls.__qualname__}", options, tuple(shares))
        rebuilt = spec.make()
        for name, value in vars(mixer).items():
            if not np.all(getattr(rebuilt, name, None) == value):
                raise PlanError(
                    f"{mixer_cls.__name__}.{name} is {value!r:.80}, which the nodes would not get. "
                    "Write @dataclass(frozen=True) above the class, with finite numbers, text, "
                    "lists or dicts as its fields, and with whole types such as dict[int, float]."
                )
        return spec

    def make(self) -> Mixer:
        """Return a new object of the user's class; raises ``PlanError`` if that is impossible."""
        mixer_cls = import_class("mixer", self.name)
        if not (isinstance(mixer_cls, type) and issubclass(mixer_cls, Mixer)):
            raise PlanError(f"{self.name!r} is not a subclass of flwr_gossip.Mixer.")
        try:
            # Converting by the annotations restores what JSON loses: tuples, and numeric dict keys.
            mixer: Mixer = (
                msgspec.convert(deepcopy(self.options), mixer_cls, str_keys=True)
                if self.options
                else mixer_cls()
            )
        except (TypeError, NameError, msgspec.ValidationError) as error:
            raise PlanError(
                f"cannot make the mixer {self.name!r} from its fields ({one_line(error)}); make it "
                "a dataclass with finite numbers, text, lists or dicts."
            ) from None
        return mixer
