"""The options of the commands ``peer``, ``supernode`` and ``topology``, and their validation.

:mod:`.app` turns the fields of these dataclasses into the parameters of the commands.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import private_folder
from flwr_gossip.server_free.peers.own_keys import KEY_FILE, default_folder
from flwr_gossip.server_free.peers.server.default_store import DefaultStore
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.server_free.runs.ignore_files import hide_output
from flwr_gossip.server_free.runs.saved_models import default_models_folder
from flwr_gossip.server_free.support.validation import check_number

UNITS = {"": 1, "K": 10**3, "M": 10**6, "G": 10**9, "KI": 2**10, "MI": 2**20, "GI": 2**30}

_ENCRYPTION = "Encryption"
_LOCAL = "Access for this machine's ClientApps"
_TIME = "Rank by time"
_OUTPUT = "Output"
_THEORY = "Assumptions of the theory"

Direct = Annotated[
    bool,
    typer.Option(
        "--direct",
        help="Connect directly to the sites that have this flag too, also behind NAT, instead of "
        "through the relay. They learn this machine's IP address, and pass its firewall.",
    ),
]
MaxMemory = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE",
        help="Memory limit for stored models, by default half of the machine's memory and at "
        "least 4GiB.",
    ),
]


@dataclass(frozen=True, slots=True)
class PeerOptions:
    """The command-line options of a peer, as the user gave them."""

    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Address to listen on for other peers; port 0 picks a free port.",
        ),
    ]
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address that other peers connect to, if it differs from --listen (0.0.0.0, NAT).",
        ),
    ] = None
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            help="Send models unencrypted and unmasked. For trusted networks only.",
            rich_help_panel=_ENCRYPTION,
        ),
    ] = False
    ssl_certfile: Annotated[
        str | None,
        typer.Option(
            metavar="PEM",
            help="Certificate chain of this peer. Without it and --insecure, the peer makes its "
            "own key.",
            rich_help_panel=_ENCRYPTION,
        ),
    ] = None
    ssl_keyfile: Annotated[
        str | None,
        typer.Option(
            metavar="PEM",
            help="Private key of this peer, unencrypted.",
            rich_help_panel=_ENCRYPTION,
        ),
    ] = None
    ssl_ca_certfile: Annotated[
        str | None,
        typer.Option(
            metavar="PEM",
            help="CA that issued the certificates of all peers. Each peer must present one (mutual "
            "TLS). Without this option, peers are checked against the system's CAs.",
            rich_help_panel=_ENCRYPTION,
        ),
    ] = None
    max_memory: MaxMemory = None
    store: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Folder in which the models survive a restart of the peer; each peer needs its "
            "own. By default, a folder for this command in ~/.flwr/gossip/stores.",
        ),
    ] = None
    save_models: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="Save the final model of each run in this folder, by default in "
            "~/.flwr/gossip/models. flwr-gossip models lists them.",
        ),
    ] = None
    metrics: Annotated[
        str | None,
        typer.Option(
            metavar="[HOST:]PORT",
            help="Expose Prometheus metrics at http://HOST:PORT/metrics (plain HTTP, no "
            "authentication). HOST is 127.0.0.1 by default. Needs flwr-gossip\\[metrics].",
        ),
    ] = None
    local: Annotated[
        str | None,
        typer.Option(
            metavar="unix:PATH",
            help="Unix socket for the ClientApps of this machine. By default a socket in a new "
            "private folder.",
            rich_help_panel=_LOCAL,
        ),
    ] = None
    group: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Unix group of ClientApps that run under another user. Its members can use "
            "--local, and read the key of this peer.",
            rich_help_panel=_LOCAL,
        ),
    ] = None
    direct: Direct = False

    def host(self, flower_options: Sequence[str] = ()) -> PeerHost:
        """Return the peer, not started yet; raise ``ValueError`` naming an invalid option.

        ``flower_options`` are those of its SuperNode, if the same command starts that.
        """
        tls = self._tls()
        return PeerHost(
            listen=self.listen,
            advertise=self.advertise,
            local=self.local,
            tls=tls,
            max_bytes=parse_max_memory(self.max_memory),
            store=self._store(flower_options),
            metrics=self.metrics,
            save_models=self._models_folder(),
            own_key=tls is None and not self.insecure,
            group=self.group,
            direct=self.direct,
        )

    def _store(self, flower_options: Sequence[str]) -> Store:
        if self.store is not None:
            hide_output(private_folder(Path(self.store), "store"), [KEY_FILE])
            return Store(self.store)
        addresses = [self.listen, self.advertise, self.local]
        if any(address and not address.endswith(":0") for address in addresses):
            return DefaultStore(addresses)
        # Without a fixed address, only the rest of the command tells a user's sites apart. Its
        # paths may be relative.
        return DefaultStore([*addresses, str(Path.cwd()), *flower_options])

    def _models_folder(self) -> str | None:
        if self.save_models is not None or self.group is not None:  # a group cannot write there
            return self.save_models
        key_folder = default_folder(self.listen, self.advertise, self.local, self.store)
        return default_models_folder(key_folder.name)

    def _tls(self) -> TlsFiles | None:
        files = (self.ssl_certfile, self.ssl_keyfile, self.ssl_ca_certfile)
        if self.insecure:
            if any(files):
                raise ValueError(
                    "--insecure and certificates (--ssl-...) exclude each other; give one of them"
                )
            return None
        if files == (None, None, None):
            return None
        if self.ssl_certfile is None or self.ssl_keyfile is None:
            raise ValueError(
                "give --ssl-certfile and --ssl-keyfile, or no --ssl-... option: then the peer "
                "makes its own key"
            )
        return TlsFiles(self.ssl_certfile, self.ssl_keyfile, self.ssl_ca_certfile)


def parse_max_memory(text: str | None) -> int | None:
    """Return the value of ``--max-memory`` in bytes, or None to let the peer choose."""
    return None if text is None else parse_size(text, "--max-memory")


def parse_size(text: str, field: str) -> int:
    """Return a size such as ``"4GiB"``, ``"500MB"`` or ``"1000000"`` in bytes."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([KMG]I?)?B?", text.strip(), re.IGNORECASE)
    size = 0
    if match is not None:
        size = int(float(match[1]) * UNITS[(match[2] or "").upper()])
    if size <= 0:
        raise ValueError(f"{field} must be a size such as 4GiB, 500MB or 1000000, got {text!r}")
    return size


_OF_ONE_TOPOLOGY = ("spec", "nodes", "gamma", "as_json", "plot", "matrix")
"""The options that make sense with a spec. The others are for choosing a topology."""


@dataclass(frozen=True, slots=True)
class TopologyOptions:
    """The options of ``flwr-gossip topology``. An option that takes a value is None if omitted.

    ``spec`` is the topology to describe. Without it, a topology is recommended.
    """

    spec: Annotated[str | None, typer.Argument(metavar="[SPEC]")] = None
    nodes: Annotated[
        int | None,
        typer.Option(metavar="N", help="Number of nodes (optional for a file, torus or grid)."),
    ] = None
    max_degree: Annotated[
        int | None,
        typer.Option(metavar="N", help="Maximum number of neighbours per node and round."),
    ] = None
    max_bytes: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="Maximum amount of data received per node and round."),
    ] = None
    model_bytes: Annotated[
        str | None, typer.Option(metavar="SIZE", help="Size of the model, such as 4MB.")
    ] = None
    node_mbits: Annotated[
        float | None,
        typer.Option(
            metavar="MBIT/S",
            help="The link of each node, each way. Needs --model-bytes.",
            rich_help_panel=_TIME,
        ),
    ] = None
    latency_seconds: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS", help="Time until a transfer begins.", rich_help_panel=_TIME
        ),
    ] = None
    train_seconds: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            help="Time that a node trains between two exchanges.",
            rich_help_panel=_TIME,
        ),
    ] = None
    active: Annotated[
        list[int] | None,
        typer.Option(
            metavar="K", help="Consider Teleportation with K active nodes. May be repeated."
        ),
    ] = None
    gamma: Annotated[
        float | None,
        typer.Option(
            help="How long SGD remembers noise: the decay gamma, in [0, 1) (default: 0.95).",
            rich_help_panel=_THEORY,
        ),
    ] = None
    heterogeneity: Annotated[
        float | None,
        typer.Option(
            help="Heterogeneity of the nodes' data, zeta^2 / sigma^2; 0 if all nodes have the same "
            "distribution (default: 1).",
            rich_help_panel=_THEORY,
        ),
    ] = None
    losses: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Fit gamma to the measured final losses in a JSON file such as "
            '{"complete": {"2": 0.5, "4": 0.4}, "topologies": {"ring": 0.45}}, or in a CSV file '
            "with the columns topology,num_nodes,loss.",
            rich_help_panel=_THEORY,
        ),
    ] = None
    top: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Number of candidates to list (default: 15).", rich_help_panel=_OUTPUT
        ),
    ] = None
    explain: Annotated[
        bool,
        typer.Option("--explain", help="Explain the recommendation, its limits and the columns."),
    ] = False
    matrix: Annotated[
        bool,
        typer.Option(
            "--matrix", help="Also draw the mixing matrix W of SPEC.", rich_help_panel=_OUTPUT
        ),
    ] = False
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON.", rich_help_panel=_OUTPUT)
    ] = False
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Also save a plot, as .png, .svg or .pdf.", rich_help_panel=_OUTPUT
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.gamma is not None and not 0 <= self.gamma <= 1 - 1e-9:
            raise PlanError(f"--gamma must be between 0 and 1 - 1e-9, got {self.gamma}.")
        if self.node_mbits is not None:
            check_number("--node-mbits", self.node_mbits, above=0.0)
        for name in ("nodes", "top"):
            value = getattr(self, name)
            if value is not None and value < 1:
                raise PlanError(f"--{name} must be at least 1, got {value}.")
        if self.matrix and self.spec is None:
            raise PlanError("--matrix draws one topology; name it: flwr-gossip topology ring ...")
        if self.losses is not None and self.gamma is not None:
            raise PlanError(
                "--losses fits gamma, so it goes without --gamma; leave out one of them."
            )
        for field in fields(self) if self.spec is not None else ():
            if field.name in _OF_ONE_TOPOLOGY or getattr(self, field.name) in (field.default, []):
                continue
            option = field.name.replace("_", "-")
            raise PlanError(
                f"--{option} is for choosing a topology; leave it out, or leave out {self.spec!r}."
            )
