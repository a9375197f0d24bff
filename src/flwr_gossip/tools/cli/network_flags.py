"""The options of ``flwr-gossip simulate`` and ``compare`` that describe a simulated network.

:class:`NetworkFlags` validates them, and builds the ``Network`` on which the run is timed.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from logging import INFO
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import BYTES_PER_MBIT, log
from flwr_gossip.server_free.support.validation import check_int, check_number

if TYPE_CHECKING:
    from flwr_gossip.server_free.simulation import Network

PRESETS = ("lan", "sites", "home", "mobile")
_TRAINING = {"train_seconds": "call", "example_seconds": "example", "slowdown": "measured"}
_SERVER_MBITS = 1000.0

_LINKS = "Simulated network (with --network)"
_TIMES = "Simulated time (with --network)"


def _option(metavar: str, text: str, panel: str | None = _LINKS) -> Any:
    return typer.Option(metavar=metavar, help=text, rich_help_panel=panel)


@dataclass(frozen=True, slots=True)
class NetworkFlags:
    """The options about the network, as the user gave them."""

    network: Annotated[
        str | None,
        _option(
            "NAME|FILE",
            f"Simulate this network: {', '.join(PRESETS)}, or a table of the nodes.",
            panel=None,
        ),
    ] = None
    availability: Annotated[
        Path | None, _option("FILE", "Table of the times at which each node is online.")
    ] = None
    max_seconds: Annotated[
        float | None,
        _option("SECONDS", "End with the last round that fits into this simulated time.", _TIMES),
    ] = None
    train_seconds: Annotated[
        float | None,
        _option("SECONDS", "Time of one call of the train function; by default 1.", _TIMES),
    ] = None
    example_seconds: Annotated[
        float | None,
        _option("SECONDS", "Training time for each example, in place of --train-seconds.", _TIMES),
    ] = None
    slowdown: Annotated[
        float | None,
        _option(
            "F",
            "Devices train F times as slowly as this machine; in place of --train-seconds.",
            _TIMES,
        ),
    ] = None
    message_seconds: Annotated[
        float | None,
        _option("SECONDS", "Cost of a Flower message and its reply; by default 0.", _TIMES),
    ] = None
    server_mbits: Annotated[
        float | None, _option("MBIT/S", "The server's link, each way; by default 1000.")
    ] = None
    drop_probability: Annotated[
        float | None, _option("P", "Probability that a transfer is lost; by default 0.")
    ] = None
    network_seed: Annotated[
        int | None,
        _option("N", "Seed of the devices' speeds, outages and lost transfers; by default 0."),
    ] = None
    relay_mbits: Annotated[
        float | None,
        _option("MBIT/S", "Send models between devices through one relay with this link."),
    ] = None
    latencies: Annotated[
        Path | None, _option("FILE", "Matrix of the latencies between the nodes.")
    ] = None
    latency_unit: Annotated[
        str | None,
        _option("UNIT", "Unless that file says it: rtt-ms, rtt-s, one-way-ms or one-way-s."),
    ] = None

    def build(self) -> Network:
        """Return the network; raise ``PlanError`` if a flag is invalid or --network is missing."""
        self._check()
        factor, per = self._training()
        devices = self._devices()
        network: Network = replace(
            devices,
            compute_s=devices.compute_s * factor,
            compute_per=per,
            message_s=self.message_seconds or 0.0,
            server_bytes_per_s=(self.server_mbits or _SERVER_MBITS) * BYTES_PER_MBIT,
            loss_probability=self.drop_probability or 0.0,
            relay_bytes_per_s=self.relay_mbits and self.relay_mbits * BYTES_PER_MBIT,
            seed=self.network_seed or 0,
        )
        if self.latencies:
            from flwr_gossip.server_free.simulation import read_latencies

            latencies = read_latencies(self.latencies.expanduser(), self.latency_unit)
            return replace(network, latency_s=latencies)
        return network

    def assumptions(self) -> str:
        """Return one sentence with the assumptions of :meth:`build`. No file is read."""
        self._check()
        factor, per = self._training()
        unit = "times as long as measured" if per == "measured" else f"s per {per}"
        if self.network not in PRESETS:
            unit += ", multiplied by the file's compute_s"
        if self.availability:
            online = f"online as in {self.availability}"
        elif self.network in PRESETS and self._devices().availability:
            online = "offline at random times"
        else:
            online = "always online"
        route = (
            f"through a relay of {self.relay_mbits:g} Mbit/s" if self.relay_mbits else "directly"
        )
        if self.latencies:
            route += f", with the latencies of {self.latencies}"
        return (
            f"Simulated network {self.network}: training takes {factor:g} {unit}, "
            f"a Flower message {self.message_seconds or 0:g} s, "
            f"the server has {self.server_mbits or _SERVER_MBITS:g} Mbit/s, "
            f"{100 * (self.drop_probability or 0):g} % of the transfers are lost, "
            f"and nodes are {online} and reach each other {route}."
        )

    def grid_options(self) -> dict[str, Any]:
        """Return the arguments for a grid, and log the assumptions; raise ``PlanError``."""
        if not self._provided():
            return {}
        network = self.build()
        log(INFO, "%s", self.assumptions())
        return {"network": network, "max_seconds": self.max_seconds}

    def _provided(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value is not None}

    def _check(self) -> None:
        provided = self._provided()
        if self.network is None:
            needing = _flag(next(iter(provided))) if provided else "simulated time"
            raise PlanError(f"{needing} needs --network, such as --network lan.")
        if self.latency_unit and not self.latencies:
            raise PlanError("--latency-unit needs --latencies.")
        for name, value in provided.items():
            if name in ("max_seconds", "server_mbits", "relay_mbits"):
                check_number(_flag(name), value, above=0.0, infinite=True)
            elif name == "network_seed":
                check_int(_flag(name), value, minimum=0)
            elif isinstance(value, float):
                check_number(_flag(name), value, maximum=1.0 if name == "drop_probability" else inf)

    def _training(self) -> tuple[float, str]:
        """Return the factor on the devices' ``compute_s``, and the value of ``compute_per``."""
        provided = self._provided()
        time_flags = [name for name in _TRAINING if name in provided] or ["train_seconds"]
        if len(time_flags) > 1:
            raise PlanError(
                f"{' and '.join(map(_flag, time_flags))} each set the training time; give one."
            )
        return provided.get(time_flags[0], 1.0), _TRAINING[time_flags[0]]

    def _devices(self) -> Any:
        """Return the ``Network`` of the preset or the file."""
        from flwr_gossip.server_free.simulation import Network, read_availability, read_network

        name = str(self.network)
        settings: dict[str, Any] = {}
        if self.availability:
            settings["availability"] = read_availability(self.availability.expanduser())
        if name in PRESETS:
            return getattr(Network, name)(**settings)
        if not (file := Path(name).expanduser()).is_file():
            raise PlanError(
                f"--network must be one of {', '.join(PRESETS)} or a file, got {name!r}."
            )
        return read_network(file, **settings)


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
