"""The options of ``flwr-gossip simulate`` that describe a simulated network."""

from __future__ import annotations

from dataclasses import dataclass, replace
from logging import INFO
from math import inf
from pathlib import Path
from typing import Annotated, Any

import typer

from ...server_free.errors import PlanError
from ...server_free.support.logs import BYTES_PER_MBIT, log
from ...server_free.support.validation import check_number

_PRESETS = ("lan", "sites", "home", "mobile")
_TRAINING = {"train_seconds": "call", "example_seconds": "example", "slowdown": "measured"}
_SERVER_MBITS = 1000.0


def _option(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text, rich_help_panel="Simulated network")


@dataclass(frozen=True, slots=True)
class NetworkFlags:
    """The options about the network, as the user gave them."""

    network: Annotated[
        str | None,
        _option(
            "NAME|FILE",
            f"Run on a simulated clock: {', '.join(_PRESETS)}, or a table of the nodes.",
        ),
    ] = None
    availability: Annotated[
        Path | None, _option("FILE", "Table of the times at which each node is online.")
    ] = None
    max_seconds: Annotated[
        float | None, _option("S", "End with the last round that fits into this simulated time.")
    ] = None
    train_seconds: Annotated[
        float | None, _option("S", "Time of one call of the train function; by default 1.")
    ] = None
    example_seconds: Annotated[
        float | None, _option("S", "Instead: training time for each example that a node reports.")
    ] = None
    slowdown: Annotated[
        float | None, _option("F", "Instead: measure the training, and take F times as long.")
    ] = None
    message_seconds: Annotated[
        float | None, _option("S", "Cost of a Flower message and its reply; by default 0.")
    ] = None
    server_mbits: Annotated[
        float | None, _option("M", "The server's link in Mbit/s, each way; by default 1000.")
    ] = None
    loss_probability: Annotated[
        float | None, _option("P", "Probability that a transfer is lost; by default 0.")
    ] = None

    def grid_options(self) -> dict[str, Any]:
        """Return the arguments for a grid, and log the assumptions; raise ``PlanError``."""
        given = {name: getattr(self, name) for name in self.__dataclass_fields__}
        given = {name: value for name, value in given.items() if value is not None}
        if self.network is None:
            if given:
                raise PlanError(
                    f"{_flag(next(iter(given)))} needs --network, such as --network lan."
                )
            return {}
        for name, value in given.items():
            if name in ("max_seconds", "server_mbits"):
                check_number(_flag(name), value, above=0.0, infinite=True)
            elif isinstance(value, float):
                check_number(_flag(name), value, most=1.0 if name == "loss_probability" else inf)
        ways = [name for name in _TRAINING if name in given] or ["train_seconds"]
        if len(ways) > 1:
            raise PlanError(
                f"{' and '.join(map(_flag, ways))} each set the training time; give one."
            )
        factor, per = given.get(ways[0], 1.0), _TRAINING[ways[0]]
        mbits = self.server_mbits or _SERVER_MBITS
        devices = _devices(self.network, self.availability)
        network = replace(
            devices,
            compute_s=devices.compute_s * factor,
            compute_per=per,
            message_s=self.message_seconds or 0.0,
            server_bytes_per_s=mbits * BYTES_PER_MBIT,
            loss_probability=self.loss_probability or 0.0,
        )
        unit = "times as long as measured" if per == "measured" else f"s per {per}"
        outages = "offline at random times" if network.availability else "always online"
        log(
            INFO,
            "Simulated network %s: training takes %g %s%s, a Flower message %g s, the server has "
            "%g Mbit/s, %g %% of the transfers are lost, and nodes are %s.",
            *(self.network, factor, unit, "" if self.network in _PRESETS else " x compute_s"),
            *(network.message_s, mbits, 100 * network.loss_probability),
            f"online as in {self.availability}" if self.availability else outages,
        )
        return {"network": network, "max_seconds": self.max_seconds}


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _devices(name: str, availability: Path | None) -> Any:
    """Return the ``Network`` of a preset or a file."""
    from ...server_free.simulation import Network, read_availability, read_network

    trace = {"availability": read_availability(availability.expanduser())} if availability else {}
    if name in _PRESETS:
        return getattr(Network, name)(**trace)
    if not (file := Path(name).expanduser()).is_file():
        raise PlanError(f"--network is {name!r}, allowed are {', '.join(_PRESETS)} or a file.")
    return read_network(file, **trace)
