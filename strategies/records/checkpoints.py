"""Checkpoints of a run, and resuming a run from one.

A checkpoint folder holds the initial model, the newest mean model, and a journal in JSON lines. The
first line describes the run; each segment then appends what is new in the plan and the result, and
each run that resumes the training appends its number. Changes of the members have lines too.
In a simulation the folder also has the models of the nodes, in ``peer``.

The training itself continues from the nodes' own models. In a deployment their peers keep these.

A resume writes nothing until its settings and nodes are accepted. It then records its number. The
checkpoint's round and its models stay until the first new segment is saved.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from logging import INFO, WARNING
from pathlib import Path
from typing import Any

import msgspec
from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp import Grid

from ...server_free.algorithms import name_of, options_of
from ...server_free.arrays.layouts import Names
from ...server_free.arrays.model_files import read_model, to_parts
from ...server_free.arrays.models import Model, Signature, check_signature, signature
from ...server_free.arrays.serialization import decode, encode
from ...server_free.backoff import Backoff
from ...server_free.errors import CheckpointError, ModelError, PeerError, RunError, WireError
from ...server_free.files import (
    FolderInUse,
    FolderLock,
    Journal,
    Record,
    delete_unfinished,
    private_folder,
    write_whole,
)
from ...server_free.flower_internals import from_record, to_record
from ...server_free.messages import JoinReply, MissingModel, PrivacySpent, StaleModel
from ...server_free.migrations.formats import CHECKPOINT
from ...server_free.peers.client.connect import describe
from ...server_free.plans import Plan
from ...server_free.runs.verdict import Verdict
from ...server_free.runs.writer import RunFolder
from ...server_free.support.logs import log
from ...server_free.support.versions import plugin_version
from ..nodes.joining import Member, reassemble
from ..nodes.roster import Roster
from ..results import (
    METRICS,
    GossipResult,
    NodeEvaluation,
    TrafficTotal,
    storable,
    take_new,
    take_relayed,
)
from ..run import TrainingRun
from ..settings import Settings

_JOURNAL = "run.jsonl"
_INITIAL = "initial.model"
_WHAT_TO_DO = "Resume it with the same settings, or start a new run with another folder."
_WAIT_S = 10.0
"""Seconds to wait for the lock of the folder, since processes of a killed run may still exit."""


class Reshaped(msgspec.Struct, frozen=True):
    """The training that took the place of the first one; see :mod:`.first_shapes`."""

    training: str
    shapes: Signature


class SavedSegment(msgspec.Struct, kw_only=True, omit_defaults=True, tag="segment"):
    """The additions of a segment to the plan and the result; see :class:`GossipResult`.

    ``lost`` are the nodes that the run has lost in this segment, and ``failing`` is that of
    :class:`.Retries`. They decide who takes part in the next segments. ``names`` are those of the
    :class:`.ArrayLayout`, if they have changed. Only the first segment can be ``reshaped``.
    """

    last: int
    plan: str = ""
    served_slots: tuple[int, ...]
    served_round: int
    digest: str = ""
    traffic: TrafficTotal
    missing_models: list[MissingModel]
    failures: dict[int, list[str]]
    consensus_distance: dict[int, float]
    metrics: dict[str, dict[int, dict[str, Any]]]  # field of the result -> round -> metrics
    clipped: dict[int, int] = {}
    relayed: list[tuple[int, int, int]] = []  # reader, holder, and the new bytes
    privacy: dict[int, PrivacySpent] = {}
    stale_models: list[StaleModel] = []
    codecs: dict[int, str] = {}
    node_evaluations: dict[int, NodeEvaluation | None] = {}  # None: the entry was deleted
    first_trained: list[tuple[int, int]] = []
    verdict: Verdict = Verdict()
    lost: list[int] = []
    failing: dict[int, Backoff] = {}
    names: Names | None = None
    reshaped: Reshaped | None = None

    @staticmethod
    def of(last: int, result: GossipResult, written: dict[str, int]) -> SavedSegment:
        """Return what ``result`` has got since the last call; see :func:`.take_new`."""
        distances = take_new(written, "consensus_distance", result.consensus_distance.items())
        metrics = {name: take_new(written, name, getattr(result, name).items()) for name in METRICS}
        return SavedSegment(
            last=last,
            served_slots=result.served_slots,
            served_round=result.served_round,
            digest=result.digest,
            traffic=result.traffic,
            missing_models=take_new(written, "missing_models", result.missing_models),
            failures={
                node: take_new(written, f"failures {node}", reasons)
                for node, reasons in result.failures.items()
            },
            consensus_distance=dict(distances),
            metrics={name: {t: storable(one) for t, one in new} for name, new in metrics.items()},
            clipped=dict(result.clipped),
            relayed=take_relayed(written, result),
            privacy=dict(result.privacy),
            stale_models=take_new(written, "stale_models", result.stale_models),
            codecs=dict(result.codecs),
            first_trained=take_new(written, "first_trained", result._first_trained),
            verdict=result.verdict,
        )

    def restore(self, result: GossipResult) -> None:
        """Add the entries to ``result``."""
        result.served_slots, result.served_round = self.served_slots, self.served_round
        result.digest = self.digest
        result.traffic, result.clipped = self.traffic, Counter(self.clipped)
        result.privacy, result.codecs = self.privacy, self.codecs
        result.relayed.update({(reader, holder): n for reader, holder, n in self.relayed})
        result.missing_models += self.missing_models
        result.stale_models += self.stale_models
        result._first_trained += self.first_trained
        result.verdict = self.verdict
        for node, reasons in self.failures.items():
            result.failures.setdefault(node, []).extend(reasons)
        result.consensus_distance |= self.consensus_distance
        evaluations = result.node_evaluations | self.node_evaluations
        result.node_evaluations = {node: one for node, one in evaluations.items() if one}
        for name, entries in self.metrics.items():
            getattr(result, name).update({t: MetricRecord(one) for t, one in entries.items()})


class Resumption(msgspec.Struct, tag="resumption"):
    """The start of a run that resumes the training; ``run_no`` is the number of runs before it."""

    run_no: int


class Members(msgspec.Struct, tag="members"):
    """All nodes that have joined the run, with their ``Plan.joined``, and all that were removed."""

    newcomers: tuple[JoinReply, ...] = ()
    joined: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()


class RunHead(msgspec.Struct):
    """The description of a run, which is the first line of a checkpoint.

    Attributes
    ----------
    training : str
        The training id, under which the peers store the models.
    run : dict of str to JSON
        The settings that must not change: see :func:`_run_identity`.
    roster : tuple of JoinReply
        The join replies of the nodes, by node number.
    whole_models : bool
        True if the training never exchanges models in parts.
    as_server : bool
        As in :class:`.InitialModel`. It decides the dtypes of the stored models.
    """

    version: str
    training: str
    run: dict[str, Any]
    roster: tuple[JoinReply, ...]
    plan: str
    whole_models: bool = False
    as_server: bool = False
    format: int = CHECKPOINT.number


@dataclass(slots=True)
class SavedRun:
    """The contents of the checkpoint in ``folder``.

    Parameters
    ----------
    plan : Plan
        The plan, with the live nodes up to the end of the last segment.
    last : int
        The last completed round.
    run_no : int
        The number of the latest run of this training, counted from 0.
    result : GossipResult
        The result of the rounds up to ``last``.
    lost, failing, names
        As in the last :class:`SavedSegment`.
    """

    folder: Path
    head: RunHead
    plan: Plan
    initial: Model
    last: int = 0
    run_no: int = 0
    result: GossipResult = field(default_factory=GossipResult)
    lost: list[int] = field(default_factory=list)
    failing: dict[int, Backoff] = field(default_factory=dict)
    names: Names = ()
    members: Members = field(default_factory=Members)
    reshaped: Reshaped | None = None

    def check(self, strategy: str, settings: Settings, plan: Plan, initial: ArrayRecord) -> None:
        """Raise ``CheckpointError`` for the first field in which the new run differs."""
        for name, value in _run_identity(strategy, settings, plan).items():
            if self.head.run.get(name) != value:
                raise self._misfit(name, value, f"a run with {self.head.run.get(name)!r}")
        if plan.num_rounds < self.last:
            raise self._misfit(
                "num_rounds", plan.num_rounds, f"a run that has completed {self.last}"
            )
        try:
            check_signature(from_record(initial), signature(self.initial), "initial_arrays")
        except ModelError as error:
            raise CheckpointError(
                f"the checkpoint in {self.folder} is from a run with another model: {error} "
                f"{_WHAT_TO_DO}"
            ) from None

    def restore_roster(self, grid: Grid, settings: Settings) -> Roster:
        """Wait for the nodes that were live when the checkpoint was written, and return the roster.

        Nodes that do not come are marked absent. Raises ``RosterError`` if there is no node, and
        ``CheckpointError`` if the ``num-partitions`` of a node has changed.
        """
        log(INFO, "Resuming after round %d of the run in %s", self.last, self.folder)
        before, removed = self.head.roster + self.members.newcomers, set(self.members.removed)
        live = self.plan.live_in(self.last + 1)
        awaited = set(range(len(before)) if live is None else live) - removed
        found = reassemble(grid, before, awaited, settings.join_timeout)
        for node, member in found.items():
            now, then = member.join_reply.num_partitions, before[node].num_partitions
            if now != then:
                name = f"num-partitions of {member.identity}"
                raise self._misfit(name, now, f"a run with {then}, of {len(before)} nodes")
        if self.last and before[0].peer and not any(m.join_reply.peer for m in found.values()):
            raise CheckpointError(
                f"the checkpoint in {self.folder} is from a deployment, whose peers have its "
                "models, but no node has a gossip-peer in its node-config. Resume it on the same "
                "machines, with their peers."
            )
        # An absent node gets the runtime of a connected one, since all nodes must have the same.
        here = next(iter(found.values())).join_reply
        runtime = {"host": here.host, "process": here.process, "simulated": here.simulated}
        members = [
            found.get(node) or Member(-1 - node, msgspec.structs.replace(reply, **runtime))
            for node, reply in enumerate(before)
        ]
        roster = Roster(grid, members, settings.unreachable, self.result.failures)
        roster.removed = removed
        roster.live -= removed
        for node in sorted(removed.intersection(self.plan.active(max(1, self.last)))):
            roster.mark_absent(node, "it was removed, so its peer does not serve the resumed run")
        for node in sorted(roster.live - found.keys()):
            reason = f"not ready when the run was resumed after round {self.last}"
            roster.mark_absent(node, reason)
        return roster

    def restore_failures(self, training: TrainingRun) -> None:
        """Let the nodes that have failed return no earlier than in an unbroken run.

        Call this after the nodes have registered the run: the peer of a lost node may have models.
        """
        training.retries.failing = self.failing
        if others := training.roster.live.difference(self.lost):
            training.roster.live = others

    def _misfit(self, field: str, given: object, stored: str) -> CheckpointError:
        return CheckpointError(
            f"{field} is {given!r}, the checkpoint in {self.folder} is from {stored}. {_WHAT_TO_DO}"
        )


class Checkpoint:
    """A folder that one run writes to; see :func:`open_checkpoint`.

    ``saved`` is the earlier run in the folder, or None.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._journal = Journal(folder / _JOURNAL)
        self._written: dict[str, int] = {}  # entries of the result in the journal
        self._plan = ""  # as last written: it can be large, so only changes are written
        self._evaluations: dict[int, NodeEvaluation] = {}  # likewise
        self._names: Names = ()  # likewise
        self._failed_writes = 0  # of a simulation's peer, up to the previous segment
        self._upgraded: list[Record] = []  # the records, if the journal has an older format
        self._members = Members()  # as last written
        self.saved = self._load() if self._journal.records else None
        if self.saved is not None:
            SavedSegment.of(0, self.saved.result, self._written)  # counts what is in the journal
            self._evaluations = dict(self.saved.result.node_evaluations)

    # ----- writing

    def begin(self, strategy: str, training: TrainingRun) -> None:
        """Write the description of a new run, before its first round."""
        plan = training.plan.to_json()
        run = _run_identity(strategy, training.planner.settings, training.plan)
        roster = tuple(member.join_reply for member in training.roster.members)
        planner = training.planner
        head = RunHead(
            plugin_version(),
            planner.training,
            run,
            roster,
            plan,
            planner.whole_models,
            planner.initial.as_server,
        )
        with self._required():
            self._write_model(_INITIAL, from_record(training.planner.initial.whole))
            self._journal.append(msgspec.to_builtins(head, str_keys=True))
        self._plan = plan

    def begin_resumed(self, saved: SavedRun) -> int:
        """Return the number of the run that resumes ``saved``, once it is on disk.

        Peers refuse a run if they know one with a higher number. So no number may be used twice,
        even if a run dies before its first segment ends.
        """
        saved.run_no += 1
        with self._required():
            delete_unfinished(self.folder)
            if self._upgraded:
                self._journal.replace(self._upgraded)
            self._journal.append(msgspec.to_builtins(Resumption(saved.run_no)))
        return saved.run_no

    def note_members(self, training: TrainingRun) -> None:
        """Write who has joined or was removed, before the segment in which the run may die.

        A removed node would otherwise be back after a resume, and a new one could get another
        number than that under which its peer counts its privacy budget.
        """
        with suppress(OSError):  # save tries again, and reports it
            self._write_members(training)

    def _write_members(self, training: TrainingRun) -> None:
        roster, joined = training.roster, training.plan.joined
        newcomers = tuple(m.join_reply for m in roster.members[len(roster.members) - len(joined) :])
        members = Members(newcomers, joined, tuple(sorted(roster.removed)))
        if members != self._members:
            self._journal.append(msgspec.to_builtins(members))
            self._members = members

    @contextmanager
    def _required(self) -> Iterator[None]:
        """Raise ``CheckpointError`` if a write fails that the run cannot do without."""
        try:
            yield
        except OSError as error:
            raise CheckpointError(
                f"the checkpoint folder {str(self.folder)!r} cannot be written: {error.strerror}. "
                "Free some space there."
            ) from None

    def save(self, training: TrainingRun) -> None:
        """Write the segment that has ended; log an error, such as a full disk, and continue."""
        result, last, written = training.result, training.last, dict(self._written)
        try:
            self._write_members(training)
            self._check_models(training)
            # The mean of an earlier round may have been fetched since that round was saved.
            served = result.served_round
            if served == last or (served and not (self.folder / _served(served)).exists()):
                self._write_model(_served(served), from_record(result.arrays))
            plan = training.plan.to_json()
            segment = SavedSegment.of(last, result, written)
            segment.plan = "" if plan == self._plan else plan
            planned = training.plan.live_in(last) or range(training.plan.num_nodes)
            segment.lost = sorted(set(planned) - training.roster.live)
            segment.failing = training.retries.failing
            names = training.planner.arrays.layout.names
            segment.names = None if names == self._names else names
            planner = training.planner
            if planner.initial.layout.has_stand_ins and planner.checkpoint == 0:
                segment.reshaped = Reshaped(planner.training, planner.signature)
            now, before = dict(result.node_evaluations), self._evaluations
            changed = (node for node in before | now if now.get(node) is not before.get(node))
            segment.node_evaluations = {node: now.get(node) for node in changed}
            self._journal.append(msgspec.to_builtins(segment, str_keys=True))
        except OSError as error:
            text = "could not write the checkpoint after round %d, so it stays at round %d: %s"
            log(WARNING, text, last, training.planner.checkpoint, error)
            return
        training.planner.checkpoint = last
        # After an error, the next segment writes these changes again.
        self._plan, self._written, self._evaluations = plan, written, now
        self._names = names
        # Only now that the journal names the new model can the old one go.
        for path in self.folder.glob(_served("*")):
            round = path.stem.partition("-")[2]
            if round.isdecimal() and int(round) != result.served_round:
                path.unlink(missing_ok=True)

    def _check_models(self, training: TrainingRun) -> None:
        """Raise ``OSError`` if the peer of a simulation could not store a model of this segment.

        Unlike the peer of a site, it ends with the run, so a model in its memory is of no use.
        """
        if host := training.planner.runtime.host:
            before = self._failed_writes
            self._failed_writes = describe(
                host.local_address, timeout_s=training.planner.timeout_s
            ).failed_writes
            if self._failed_writes > before:
                raise OSError(f"the nodes' models could not be saved in {self.folder}")

    def _write_model(self, name: str, model: Model) -> None:
        write_whole(self.folder / name, to_parts(encode(model), {}), durable=True)

    # ----- reading

    def _load(self) -> SavedRun:
        records = list(self._journal.records)
        number = records[0].get("format")
        where = f"the checkpoint in {self.folder}"
        records = CHECKPOINT.upgrade(records, number, where, records[0].get("version"))
        if number != CHECKPOINT.number:
            records[0]["version"] = plugin_version()
            self._upgraded = records
        first, *others = records
        head = msgspec.convert(first, RunHead, str_keys=True)
        entries = msgspec.convert(others, list[SavedSegment | Resumption | Members], str_keys=True)
        plans = [one.plan for one in entries if isinstance(one, SavedSegment) and one.plan]
        self._plan = plans[-1] if plans else head.plan
        saved = SavedRun(self.folder, head, Plan.from_json(self._plan), self._read_model(_INITIAL))
        for entry in entries:
            if isinstance(entry, Resumption):
                saved.run_no = entry.run_no
            elif isinstance(entry, Members):
                saved.members = self._members = entry
            else:
                saved.last, saved.lost, saved.failing = entry.last, entry.lost, entry.failing
                saved.reshaped = saved.reshaped or entry.reshaped
                if entry.names is not None:
                    saved.names = self._names = entry.names
                entry.restore(saved.result)
        saved.plan = saved.plan.with_newcomers(saved.members.joined[len(saved.plan.joined) :])
        result, served = saved.result, saved.result.served_round
        result.arrays = to_record(self._read_model(_served(served)) if served else saved.initial)
        result.plan = saved.plan
        return saved

    def _read_model(self, name: str) -> Model:
        try:
            return decode(read_model(self.folder / name)[0])
        except (OSError, WireError) as error:
            raise CheckpointError(f"{self.folder / name} cannot be read: {error}.") from error
        except PeerError as error:
            raise CheckpointError(str(error)) from error


@contextmanager
def open_checkpoint(
    settings: Settings, run_folder: RunFolder | None
) -> Iterator[Checkpoint | None]:
    """Open the checkpoint folder of a new or a resumed run; yield None if there is none.

    Raises
    ------
    RunError
        If the checkpoint belongs into the run folder, and none is written.
    CheckpointError
        If the folder cannot be used, another run is writing to it, there is no run to resume, or
        a new run would overwrite an earlier one.
    """
    field = "resume" if settings.resume else "checkpoint"
    given = settings.resume or settings.checkpoint
    if not given:
        yield None
        return
    if isinstance(given, bool):
        if run_folder is None:
            raise RunError(
                "checkpoint is True, which needs a run folder, but none is written; name a "
                "folder for the checkpoint, or for the run."
            )
        given = run_folder.path / "checkpoints"
    folder = Path(given).expanduser().absolute()
    if settings.resume and not (folder / _JOURNAL).exists():
        inner = folder / "checkpoints"
        raise CheckpointError(
            f"resume is {str(given)!r}, which has no checkpoint: there is no {folder / _JOURNAL}. "
            "Give the checkpoint folder of the earlier run"
            + (f", {inner}." if (inner / _JOURNAL).exists() else ".")
        )
    with ExitStack() as stack:
        try:
            stack.callback(FolderLock(private_folder(folder, field), _WAIT_S).release)
        except FolderInUse as error:
            raise CheckpointError(
                f"{field} is {str(folder)!r}: {error}. Wait for that run to end, or give "
                "another folder."
            ) from None
        except (ValueError, OSError) as error:
            raise CheckpointError(f"{error}.") from None
        checkpoint = Checkpoint(folder)
        saved = checkpoint.saved
        if settings.resume and saved is None:
            raise CheckpointError(
                f"resume is {str(folder)!r}, where a run ended before its first round: start a new "
                "run."
            )
        if saved is not None and not settings.resume:
            raise CheckpointError(
                f"checkpoint is {str(folder)!r}, which has a run up to round {saved.last}. "
                f"Continue it with resume={str(folder)!r}, or give another folder."
            )
        yield checkpoint


def _served(round: int | str) -> str:
    return f"mean-{round}.model"


def _run_identity(strategy: str, settings: Settings, plan: Plan) -> dict[str, Any]:
    """Return the settings that a resumed run must keep to get the same numbers."""
    rows = plan.topology.payload
    return {
        "strategy": strategy,
        "topology": plan.topology.spec,
        "rows of the topology": hashlib.sha256(rows).hexdigest() if rows else "",
        "num_active": plan.num_slots,
        "algorithm": name_of(plan.algorithm),
        "options of the algorithm": options_of(plan.algorithm),
        "robust": plan.robust,
        "weighting": settings.weighting,
        "seed": settings.seed,
        "max_epsilon": settings.max_epsilon,
        "codec": settings.codec,
        "max_staleness": settings.max_staleness,  # it decides whether models are sent in parts
        "travelling": list(settings.travelling),
        "private": list(settings.private),
    }
