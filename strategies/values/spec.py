"""A run's frozen specification; :class:`.TrainingRun` swaps in a copy if a field changes.

A *training* spans a run and all its resumes, and its id identifies the models at the peers. Each
*run* is one attempt at it, with a new key. What changes from round to round is in ``RunState``.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field, replace
from functools import cached_property

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from flwr.app import ConfigRecord

from flwr_gossip.server_free.algorithms import DSGD
from flwr_gossip.server_free.arrays.models import Signature, signature
from flwr_gossip.server_free.compression import Codec, coded_sizes
from flwr_gossip.server_free.compression.codec import NONE
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.sections.secure_sums import (
    UPDATE_BITS,
    Masks,
    OwnAggregation,
    RepeatedSums,
    Secure,
    SharedNoise,
)
from flwr_gossip.strategies.settings import Settings

from .initial import InitialModel


def new_training_id() -> str:
    """Return an id under which the peers have no models yet."""
    return secrets.token_hex(16)


def new_key() -> bytes:
    """Return a new random key for a run."""
    return secrets.token_bytes(32)


def why_unmasked(settings: Settings, topology: str, has_tls: bool) -> str:
    """Return the user's choice that keeps ``serverless`` from masking the updates, or ""."""
    method = settings.method
    is_own_step = type(method) is not DSGD and not method.steps_after_mixing
    causes = {
        "secure=False": settings.secure is False,
        f"the topology {topology!r}": topology != "complete",
        "the option robust": settings.robust,
        "the option mixer": settings.mixer,
        "the option max_staleness": settings.max_staleness,
        "the option wait_for": settings.wait_for < 1,
        "the option overlap": settings.overlap,
        "the option momentum": settings.momentum,
        "the option algorithm": is_own_step,
        f"the codec {settings.codec!r}": settings.codec not in UPDATE_BITS,
        "the option travelling": settings.travelling,
        "the option compare": settings.compare != "none",
        "unreachable='report'": settings.unreachable == "report",
        "--insecure": not has_tls,
    }
    return next((cause for cause, applies in causes.items() if applies), "")


class Reshaped(msgspec.Struct, frozen=True):
    """The form that a run has adopted, and its training id; see :mod:`..nodes.model_form`."""

    training: str
    shapes: Signature


@dataclass(frozen=True, kw_only=True, eq=False)
class RunSpec:
    """The settings, the initial model, the ids and the keys of one run."""

    settings: Settings
    initial: InitialModel
    train_config: ConfigRecord
    evaluate_config: ConfigRecord
    timeout_s: float
    """Deadline for a round. Clients wait a quarter of it for a neighbour that still trains."""

    training: str
    """The id under which the peers store the models. A resumed run keeps it."""
    discarded: str = ""
    """The id of the training that this one has replaced to take other shapes, if any."""
    resumed: int = 0
    """The last round of the earlier run that this one resumes; 0 for a new run."""
    repeated: int = 0
    """The round after which this run has repeated an order, or 0; see :mod:`..loop.unreturned`."""
    kept_round: int = 0
    """The last round after ``resumed`` whose models the peers keep from the earlier run, or 0."""
    dropped_order: int = 0
    """The number of an order that is being repeated after a split network."""
    earlier_members: frozenset[int] | None = None
    """The nodes that had a model to add in the first attempt at that order."""
    repeated_sums: RepeatedSums | None = None
    """Set if the run repeats masked sums that sites could read before its resume."""
    run_no: int = 0
    """The number of earlier runs of this training; a rollback counts as one."""
    first_run_no: int = 0
    """The ``run_no`` with which this ServerApp began."""
    whole_models: bool = False
    """True if the training never exchanges models in parts."""
    one_part_each: bool = False
    """True if all-reduces have one part per slot, as in trainings begun before version 0.9."""

    has_common_model: bool = True
    """False if the slots' models have nothing in common, so that their mean is of no use."""
    wants_evaluate_records: bool = False
    """True if user code reads the replies of the evaluate function."""
    as_sent: bool = False
    """True if clients get their configs and return their records as with Flower's strategies."""
    drops_by_default: bool = False
    """True if arrays that clients do not return are dropped only by default, not by choice."""
    orders_models: bool = False
    """True if a project's strategy, or ``wait_for``, decides who trains and what is averaged."""
    absent_sites: tuple[str, ...] = ()
    """The sites that did not join in time for round 1."""
    min_nodes: int = 0
    """The number of nodes without which a project's strategy would not begin a round."""
    has_optimizer: bool = False
    """True if a project's strategy has one of Flower's server optimizers, wherever it steps."""
    first_masked: int = 0
    """The first round of the training whose updates are masked by default; 0 if they are not."""
    noise: SharedNoise | None = None
    """The noise that the nodes add inside their secure sums."""
    totals: OwnAggregation = field(default_factory=OwnAggregation)
    compares_sizes: bool = False
    """True if the run should warn when nodes with very different data sizes have equal weight."""
    weighs_by_default: bool = False
    """True if nodes count by their examples only by default, so that they need not report any."""
    draw_offset: int = 0
    """The rounds that the run's random draws skip; see :mod:`..planning.draws`."""
    models_folder: str = ""
    """The folder in which all nodes of a simulation save their final models, if they do."""

    key: bytes = field(default_factory=new_key, repr=False)
    """The secret from which clients derive access tokens for models. It is new for every run."""
    signing_key: Ed25519PrivateKey = field(default_factory=Ed25519PrivateKey.generate)
    """Signs the final model."""

    @cached_property
    def signature(self) -> Signature:
        """The names, shapes and dtypes of a model as the nodes exchange it."""
        return signature(from_record(self.initial.shared))

    @cached_property
    def model_bytes(self) -> int:
        """The uncompressed size of a full model as the nodes exchange it."""
        return coded_sizes(from_record(self.initial.shared), self.initial.roles, [NONE])[NONE]

    @cached_property
    def coded_model_bytes(self) -> int:
        """The typical size of a full model after compression with the run's codec."""
        codec = self.settings.codec
        return coded_sizes(from_record(self.initial.shared), self.initial.roles, [codec])[codec]

    @property
    def is_masked(self) -> bool:
        """True if the run masks its updates without the option ``secure``."""
        return self.first_masked > 0

    @property
    def rewound(self) -> int:
        """The last round whose models the peers keep when they get this run's key."""
        return max(self.resumed, self.repeated)

    @property
    def allows_parts(self) -> bool:
        """True if a deployment of this run would all-reduce large models in parts.

        Nodes that do not wait for each other cannot share the work. Extra records (``travelling``)
        and codecs with error feedback need full models.
        """
        settings = self.settings
        if settings.max_staleness or settings.travelling or Codec(settings.codec).feeds_back:
            return False
        return not self.whole_models

    @property
    def is_uncompressed(self) -> bool:
        """True if no round of this run has a codec."""
        return self.settings.codec == NONE

    @cached_property
    def bytes_in_parts(self) -> int:
        """The size of a model if a deployment averages in parts where it can, else 0."""
        has_masks = self.settings.secure or self.is_masked
        return self.model_bytes if self.allows_parts and not has_masks else 0

    def secure(self, in_turn: bool) -> Secure | None:
        """Return the options for secure sums, if enabled. ``in_turn`` is for sequential clients."""
        settings = self.settings
        if not settings.secure:
            return None
        return Secure(
            count_key=settings.weighted_by_key,
            site_metrics=settings.site_metrics,
            update_bits=UPDATE_BITS[settings.codec],
            in_turn=in_turn,
            noise=self.noise,
            totals=self.totals,
            compares_sizes=self.compares_sizes and settings.pools_metrics,
        )

    def masks(self, is_simulated: bool) -> Masks | None:
        """Return the options for the default masks, if the run has them."""
        if not self.is_masked:
            return None
        update_bits = UPDATE_BITS[self.settings.codec]
        return Masks(
            first=self.first_masked,
            update_bits=update_bits,
            is_simulated=is_simulated,
            repeated=self.repeated_sums,
            earlier_members=self.earlier_members,
        )

    def reshaped(self, reshaped: Reshaped) -> RunSpec:
        """Return the specification of the training that has adopted another form."""
        initial = self.initial.reshaped(reshaped.shapes, self.settings)
        return self.with_initial(initial, reshaped.training)

    def with_initial(self, initial: InitialModel, training: str) -> RunSpec:
        """Return the specification of the training with this initial model and id."""
        return replace(
            self,
            initial=initial,
            training=training,
            discarded=self.discarded if training == self.training else self.training,
            whole_models=not initial.fits_parts,
        )
