"""The HTML report's section on a simulated network: its assumptions, and a timeline of devices.

The timeline shows in SVG when devices train, transfer, wait or are absent. Up to 16 devices have a
row: of more, 12 typical ones and the 4 that spent longest on training and transfers in a round. A
device that trains while it sends counts as training, and one that is not chosen as waiting. The
states are sampled at 512 to 1,024 moments, for up to 10,000 devices, so single rounds blur in long
runs. Simulated absences and lost models are not listed as failures.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Any

from flwr_gossip.server_free.runs.rows import DevicesRow, State
from flwr_gossip.server_free.support.logs import BYTES_PER_MBIT, time_text

from .run_data import RunData, is_finite, plain

_DRAWN: tuple[State, ...] = ("training", "transfer", "absent")  # waiting is the background


def _rate(bytes_per_s: float) -> str:
    return f"{float(f'{bytes_per_s / BYTES_PER_MBIT:.3g}'):,g} Mbit/s"


_RELAY = "relay_bytes_per_s"
_FIELDS: dict[str, tuple[str, Callable[[float], str], str]] = {
    "nodes": ("devices", "{:,}".format, ""),
    "compute_s": ("training time", "{:.3g}".format, ""),
    "compute_jitter": ("random factor on it", "{:.3g}".format, ""),
    "upload_bytes_per_s": ("upload", _rate, "no limit"),
    "download_bytes_per_s": ("download", _rate, "no limit"),
    "server_bytes_per_s": ("the server's link", _rate, "no limit"),
    _RELAY: ("a relay's link", _rate, "none: the devices reach each other directly"),
    "latency_s": ("latency at each end", time_text, ""),
    "message_s": ("cost of a Flower message", time_text, ""),
    "availability": ("availability", time_text, "always online"),
    "loss_probability": ("transfers that fail", lambda share: f"{100 * share:.3g} %", ""),
}
"""Field of a network -> its label, the format of its numbers, and the meaning of no value."""

_KINDS = {
    "LogNormal": "median {median}, log-normal with sigma {sigma}",
    "Uniform": "{low} to {high}",
    "Exponential": "mean {mean}, exponential",
    "OnOff": "on average online for {mean_on_s}, then offline for {mean_off_s}",
    "table": "median {median}, from {min} to {max} (table {checksum})",
    "trace": "a trace of {nodes} devices ({checksum})",
}
_PER = {
    "call": " s per call",
    "step": " s per local step",
    "example": " s per example",
    "measured": " times the measured time",
}


def _network(run_data: RunData) -> dict[str, Any]:
    config = run_data.run.config
    return {"nodes": config.num_nodes, **(config.network or {})}


def _differing(runs: Sequence[RunData]) -> list[str]:
    recorded = [run_data for run_data in runs if run_data.run.config.network]
    keys = dict.fromkeys(key for run in recorded for key in _network(run) if key != "seed")

    def differs(key: str) -> bool:
        users = [run for run in recorded if key != _RELAY or not run.has_server]
        values = [_network(run).get(key) for run in users]
        return any(value != values[0] for value in values)

    return list(filter(differs, keys))


def _label(key: str) -> str:
    return _FIELDS[key][0] if key in _FIELDS else plain(key.replace("_", " "), 40)


def differences(runs: Sequence[RunData]) -> list[str]:
    """Return the names of the assumptions in which the networks differ, other than the seed."""
    return [_label(key) for key in _differing(runs)]


def is_random(run_data: RunData) -> bool:
    """Return whether anything in the network of a run is drawn with its seed."""
    network = _network(run_data)
    kinds = (value.get("kind") for value in network.values() if isinstance(value, dict))
    return bool(network.get("loss_probability")) or any(k not in ("table", "trace") for k in kinds)


def assumptions(runs: Sequence[RunData]) -> list[list[str]]:
    """Return each assumption with its value: one for all runs, or for each if networks differ."""
    differing = _differing(runs)
    is_known = all(run_data.run.config.network for run_data in runs)
    columns = list(runs)
    if is_known and not differing:
        columns = [min(runs, key=lambda run: run.has_server)]  # only the others use a relay
    further = [key for run in columns for key, value in _network(run).items() if value]
    further = [key for key in further if key not in ("compute_per", "seed")]
    keys = dict.fromkeys([*_FIELDS, *further, *differing])
    return [[_label(key), *(_assumption(run_data, key) for run_data in columns)] for key in keys]


def _assumption(run_data: RunData, key: str) -> str:
    network = _network(run_data)
    _, number, missing = _FIELDS.get(key, ("", "{:,}".format, ""))
    if key not in network:
        return (missing or "none") if run_data.run.config.network else "not recorded"
    value, unit = network[key], ""
    if key == "compute_s":
        unit = _PER.get("step" if run_data.run.simulated else str(network.get("compute_per")), "")

    def text(name: str, raw: Any) -> str:
        has_unit = is_finite(raw) and name not in ("sigma", "nodes")
        return number(raw) + unit if has_unit else str(raw)

    if not isinstance(value, dict):
        return plain(text("", value))
    texts = {name: text(name, raw) for name, raw in value.items()}
    kind = texts.pop("kind", "")
    try:
        return plain(_KINDS[kind].format_map(texts), 200)
    except KeyError:  # such as a distribution of the user's own
        return plain(", ".join([kind, *(f"{name} {t}" for name, t in texts.items())]), 200)


def late_start(run_data: RunData) -> str:
    """Return a remark if no device worked in the first tenth of a run, or else ""."""
    row = run_data.run.devices
    busy = (
        [*map(any, zip(*(row.shares.get(s, []) for s in _DRAWN[:2]), strict=False))] if row else []
    )
    idle = busy.index(True) / len(busy) if any(busy) else 0
    if not row or idle < 0.1:
        return ""
    return (
        f"{run_data.name} began only after about {time_text(idle * row.simulated_seconds)}. If it "
        "waited for absent devices, lower its minimum numbers of nodes."
    )


def mean_shares(row: DevicesRow) -> dict[State, str]:
    """Return for each state its share of the time of all devices."""
    states: tuple[State, ...] = ("training", "transfer", "waiting", "absent")
    return {state: f"{100 * fmean(row.shares.get(state) or [0]):.1f} %" for state in states}


def areas(row: DevicesRow) -> Iterator[tuple[str, str]]:
    """Yield SVG paths, 1,000 high: training and transfers from the bottom, absence from the top."""
    training, transfer, absent = (row.shares.get(state, []) for state in _DRAWN)
    busy = [sum(pair) for pair in zip(training, transfer, strict=False)]
    for state, shares, base in (
        ("transfer", busy, 1),
        ("training", training, 1),
        ("absent", absent, 0),
    ):
        steps = "".join(f"V{1000 * abs(base - share):.0f}h1" for share in shares)
        yield state, f"M0 {1000 * base}{steps}V{1000 * base}z"


def lines(stretches: Sequence[tuple[State, int]]) -> Iterator[tuple[str, str]]:
    """Yield an SVG path for each state of a device, with a line for each of its stretches."""
    for state in _DRAWN:
        path, start = "", 0
        for current, length in stretches:
            path += f"M{start} 0h{length}" if current == state else ""
            start += length
        yield state, path
