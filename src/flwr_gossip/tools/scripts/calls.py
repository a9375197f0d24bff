"""Validates and normalizes the arguments of a script's call of Flower, from Flower 0.19 to 1.x.

When a script runs inside an app (:mod:`.apps`), its call of ``start_server``, ``start_client`` or a
simulation is intercepted and becomes a :class:`StartCall`. Each argument is applied, refused, or
logged as unused.

- Applied: ``server``, ``config``, ``strategy``, ``client_manager``, ``client``, ``client_fn``,
  ``num_clients``, ``clients_ids``, and ``on_actor_init_fn`` in ``actor_kwargs``. Of
  ``run_simulation``: ``server_app``, ``client_app`` and ``num_supernodes``, and no others.
- Applied, from Flower 0.x: arguments by position, ``config`` as a dict, ``num_rounds``,
  ``get_parameters`` without ``config``, and a list as ``initial_parameters``.
- Not used: addresses, message sizes, transports, retries, ``client_resources`` and Ray's other
  options. ``certificates``, ``root_certificates`` and ``authentication_keys`` get a warning.
- Refused: an ``actor_type`` of your own, ``force_final_distributed_eval`` with
  ``fraction_evaluate`` below 1, a strategy with the methods of Flower 0.x, and any other name.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from inspect import signature
from logging import INFO, WARNING
from typing import Any

from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import location_of
from flwr_gossip.server_free.support.validation import check_int

_CLIENT = ("server_address", "client", "grpc_max_message_length", "root_certificates")
_BACKEND = ("backend_name", "backend_config", "enable_tf_gpu_growth", "verbose_logging")
# Flower takes these by position too, or did so in 0.x.
_IN_ORDER = {
    "start_server": (
        *("server_address", "server", "config", "strategy", "client_manager"),
        *("grpc_max_message_length", "force_final_distributed_eval", "certificates"),
    ),
    "start_client": _CLIENT,
    "start_numpy_client": _CLIENT,
    "start_simulation": (),
    "run_simulation": ("server_app", "client_app", "num_supernodes", *_BACKEND),
}
_BY_NAME = {
    "start_server": (),
    "start_client": (
        *("client_fn", "insecure", "transport", "rest", "authentication_keys"),
        *("max_retries", "max_wait_time"),
    ),
    "start_numpy_client": ("insecure", "transport", "rest"),
    "start_simulation": (
        *("client_fn", "num_clients", "clients_ids", "client_resources", "num_rounds"),
        *("server", "config", "strategy", "client_manager", "ray_init_args", "keep_initialised"),
        *("actor_type", "actor_kwargs", "actor_scheduling"),
    ),
    "run_simulation": (),
}
_COUNTS = {"start_simulation": "num_clients", "run_simulation": "num_supernodes"}
_SECURITY = ("certificates", "root_certificates", "authentication_keys")
_UNUSED = (
    *("server_address", "grpc_max_message_length", "insecure", "transport", "rest", "max_retries"),
    *("max_wait_time", "client_resources", "ray_init_args", "keep_initialised", "actor_scheduling"),
    "force_final_distributed_eval",
    *_BACKEND,
)
# The arguments with which Flower calls a strategy: how many come by position, and all names.
_STRATEGY_CALLS = {
    "configure_fit": (0, ("server_round", "parameters", "client_manager")),
    "configure_evaluate": (0, ("server_round", "parameters", "client_manager")),
    "evaluate": (1, ("server_round", "parameters")),
}


@dataclass(frozen=True)
class StartCall:
    """An intercepted call of Flower's function ``name``, with the arguments that are not None."""

    name: str
    arguments: Mapping[str, Any]

    @staticmethod
    def of(name: str, in_order: Sequence[Any], by_name: Mapping[str, Any]) -> StartCall:
        """Return the call; raise ``PlanError`` for arguments that cannot be applied."""
        names = _IN_ORDER[name]
        arguments = dict(zip(names, in_order, strict=False))
        if len(in_order) > len(names) or arguments.keys() & by_name.keys():
            raise PlanError(f"{name} got too many arguments by position; write their names.")
        for key in by_name:
            check_argument(name, key)
        arguments.update(by_name)
        call = StartCall(
            name, {key: value for key, value in arguments.items() if value is not None}
        )
        call._check()
        return call

    @property
    def strategy(self) -> Any:
        """The strategy that Flower would run."""
        if "server" in self.arguments:
            return self.arguments["server"].strategy
        return self.arguments["strategy"] if "strategy" in self.arguments else old.FedAvg()

    @property
    def config(self) -> Any:
        """The ``ServerConfig``, which was a dict or ``num_rounds`` in Flower 0.x."""
        config = self.arguments.get("config")
        if "num_rounds" in self.arguments:
            if config is not None:
                raise PlanError(f"{self.name} got both config and num_rounds; keep only config.")
            config = {"num_rounds": self.arguments["num_rounds"]}
        if isinstance(config, Mapping) and config.keys() <= {"num_rounds", "round_timeout"}:
            return old.ServerConfig(**config)
        if config is not None and not hasattr(config, "round_timeout"):
            raise PlanError(
                f"{self.name} got config={config!r}; write config=ServerConfig(num_rounds=...)."
            )
        return config

    @property
    def count_name(self) -> str:
        """The argument with the number of simulated clients; "" if the call is no simulation."""
        return _COUNTS.get(self.name, "")

    @cached_property
    def ids(self) -> list[Any]:
        """The id of each simulated client, in the order of the nodes."""
        count = self.arguments.get(self.count_name)
        if "clients_ids" not in self.arguments:
            return [str(index) for index in range(check_int(self.count_name, count))]
        ids = list(self.arguments["clients_ids"])
        if not ids or len(set(ids)) < len(ids) or count not in (None, len(ids)):
            raise PlanError(
                f"clients_ids has {len(ids)} ids, of which {len(set(ids))} differ, and num_clients "
                f"is {count}. Give each id once, and leave out num_clients."
            )
        return ids

    @property
    def takes_cid(self) -> bool:
        """True if ``client_fn`` takes an id instead of a context."""
        # Flower's rule. Before 1.10 and with clients_ids, any name stood for the id.
        first = next(iter(signature(self.arguments["client_fn"]).parameters.values()))
        if "context" in (first.name, getattr(first.annotation, "__name__", "").lower()):
            return first.annotation in (str, "str")
        is_old = bool(self.arguments.keys() & {"clients_ids", "num_rounds"})
        return is_old or first.annotation in (str, "str") or first.name == "cid"

    def client(self, client_fn: Callable[[Any], Any] | None, context: Context) -> Any:
        """Return the script's ``Client``; ``client_fn`` is the call's argument, or a copy of it."""
        if client_fn is None:
            client = self.arguments["client"]
        elif self.takes_cid:
            client = client_fn(context.node_config.get("partition-id", str(context.node_id)))
        else:
            client = client_fn(context)
        if not hasattr(client, "to_client"):
            raise PlanError(
                f"the client of {self.name} must be a Client or a NumPyClient, "
                f"got a {type(client).__name__}."
            )
        client = client.to_client()
        _accept_config(getattr(client, "numpy_client", client))
        return client

    def initialize_actor(self) -> None:
        """Call the function that Ray's actors would call before their first client."""
        function = self.arguments.get("actor_kwargs", {}).get("on_actor_init_fn")
        try:
            if function is not None:
                function()
        except RuntimeError as error:  # TensorFlow's answer if the script has used the GPU already
            log(WARNING, "on_actor_init_fn runs after the script's start, and failed: %s", error)

    def log_unused(self) -> None:
        """Name the arguments that have no effect in an app."""
        if names := [name for name in _UNUSED if name in self.arguments]:
            text = "The app does not use these arguments of %s: %s."
            log(INFO, text, self.name, ", ".join(names))
        if names := [name for name in _SECURITY if name in self.arguments]:
            text = (
                "%s of %s is not used. The options of the SuperLink, the SuperNodes and their "
                "peers decide on TLS and authentication."
            )
            log(WARNING, text, " and ".join(names), self.name)
        names = [name for name in ("strategy", "client_manager") if name in self.arguments]
        if names and "server" in self.arguments:
            text = "%s got a server, so it does not use %s, as in Flower."
            log(WARNING, text, self.name, " and ".join(names))

    def _check(self) -> None:
        arguments = self.arguments
        if self.name == "run_simulation":
            for key, kind in (("server_app", ServerApp), ("client_app", ClientApp)):
                if not isinstance(arguments.get(key), kind):
                    raise PlanError(f"run_simulation needs a {kind.__name__} as {key}.")
        elif self.name != "start_server":
            if ("client" in arguments) == ("client_fn" in arguments):
                either = "" if self.name == "start_simulation" else "either client or "
                raise PlanError(f"{self.name} needs {either}client_fn.")
            if "client_fn" in arguments and not _accepts(arguments["client_fn"], None):
                raise PlanError("client_fn must be a function with one argument, the context.")
        # If all clients evaluate in each round, the last round has the evaluation that it asks for.
        is_forced = arguments.get("force_final_distributed_eval")
        if is_forced and getattr(self.strategy, "fraction_evaluate", 0) < 1:
            raise PlanError(
                "Flower 1.0 has removed force_final_distributed_eval. Remove it, or let all "
                "clients evaluate with the strategy's fraction_evaluate=1."
            )
        if "actor_type" in arguments and not _is_flowers_actor(arguments["actor_type"]):
            raise PlanError(
                "actor_type is a class of the project, but the clients do not run in it. Move its "
                'code into client_fn, or into actor_kwargs={"on_actor_init_fn": ...}.'
            )
        if unknown := sorted(arguments.get("actor_kwargs", {}).keys() - {"on_actor_init_fn"}):
            raise PlanError(f"actor_kwargs may only contain on_actor_init_fn, got {unknown[0]}.")
        has_strategy = "server" in arguments or "strategy" in arguments
        if has_strategy and not needs_no_server(self.strategy):
            _check_strategy(self.strategy)


def check_argument(function: str, key: str) -> None:
    """Raise ``PlanError`` if no Flower has an argument of this name in this function."""
    if key not in (*_IN_ORDER[function], *_BY_NAME[function]):
        advice = "Add them in serverless_app.py" if key == "mods" else "Remove it"
        raise PlanError(f"{function} got {key}, which Flower does not take there. {advice}.")


def needs_no_server(strategy: Any) -> bool:
    """Return True for Gossip, Teleportation and the result of ``serverless``."""
    return bool(getattr(strategy, "records_itself", False))


def _check_strategy(strategy: Any) -> None:
    """Raise ``PlanError`` if Flower could not call a method, as in a strategy for Flower 0.x."""
    for name, (by_position, names) in _STRATEGY_CALLS.items():
        method = getattr(strategy, name, None)
        if not _accepts(method, *names[:by_position], **dict.fromkeys(names[by_position:])):
            raise PlanError(
                f"Flower 1.x cannot call {type(strategy).__name__}.{name}{location_of(method)}. "
                f"Write def {name}(self, {', '.join(names)})."
            )


def accept_weights(strategy: Any) -> None:
    """Let a strategy have a list of arrays as its ``initial_parameters``, as in Flower 0.x."""
    initial = getattr(strategy, "initial_parameters", None)
    if isinstance(initial, list):
        strategy.initial_parameters = old.ndarrays_to_parameters(initial)


def _accept_config(client: Any) -> None:
    """Let a ``get_parameters`` of Flower 0.x, which has no argument, be called with one too."""
    method = client.get_parameters
    if _accepts(method) and not (_accepts(method, None) or _accepts(method, config=None)):
        client.get_parameters = lambda config=None: method()


def _accepts(function: Any, /, *arguments: Any, **named: Any) -> bool:
    try:
        signature(function).bind(*arguments, **named)
    except TypeError:
        return False
    return True


def _is_flowers_actor(actor: Any) -> bool:
    kind = getattr(actor, "__ray_actor_class__", actor)  # the class that @ray.remote has wrapped
    return str(getattr(kind, "__module__", "")).startswith("flwr.")
