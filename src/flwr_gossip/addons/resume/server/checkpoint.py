"""Writes a run's checkpoint at the ServerApp, as an append-only journal and model files.

A checkpoint folder holds the initial model, the newest mean model, and a journal in JSON lines; see
:mod:`.journal`. In a simulation it also has the models of the nodes, in ``peer``.

The training itself continues from the nodes' own models. In a deployment their peers keep these.

A resume writes nothing until its settings and nodes are accepted. It then records its run number.
The checkpoint's round and its models stay until the first new segment is saved. The unfinished
order is repeated; see :mod:`.registration`.

- A resume need not wait until Flower has noticed that the old run is dead. Peers refuse its clients
  once the new run has reached them. A call without a topology keeps the weights, the graph and the
  averages of the checkpoint.
- While the checkpoint cannot be written, the run goes on with a warning, and the checkpoint stays
  at its last round. A full disk at a site does not hold it back: that site's models are then only
  in its peer's memory.
- Only the newest copy of a checkpoint can be resumed. Peers refuse an older one, unless it lacks
  just the last segment, which they cannot tell from a crash.
- Once a finished run is extended, a site that was away no longer gets its former final model. In
  Teleportation the metrics then differ at first, since idle nodes have that final model.
- The result, or the old API's ``History``, has the metrics of all rounds. The log's traffic counts
  from round 1, and its time from the resume.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from logging import WARNING
from pathlib import Path

import msgspec
from flwr.app import ArrayRecord

from flwr_gossip.addons.resume.migrations import CHECKPOINT, FIRST_WITH_STATES
from flwr_gossip.addons.resume.section import section_in
from flwr_gossip.server_free.arrays.model_files import to_parts
from flwr_gossip.server_free.arrays.serialization import EncodedModel, stream
from flwr_gossip.server_free.arrays.weighting import EQUAL
from flwr_gossip.server_free.errors import CheckpointError, RunError
from flwr_gossip.server_free.files import (
    FolderInUse,
    FolderLock,
    Journal,
    Record,
    delete_unfinished,
    private_folder,
    write_atomic,
)
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.plans import Plan, turns_of, with_turns
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.ignore_files import hide_output
from flwr_gossip.server_free.runs.writer import RunFolder
from flwr_gossip.server_free.sections.secure_sums import RepeatedSums
from flwr_gossip.server_free.support.logs import log, sanitize, warn_once
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.server_free.support.versions import plugin_version
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.outcome import (
    Change,
    CostChange,
    Members,
    ModelChange,
    NewEvents,
    NodeChange,
    Outcome,
    ProgressChange,
    SegmentEnd,
    compacted,
    merged,
)
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.summed_round import SummedRound

from .journal import (
    Abandoned,
    Entry,
    Resumption,
    RunHeader,
    SavedEvents,
    SavedOrder,
    SavedSegment,
    run_identity,
)
from .saved_run import INITIAL, SavedRun, mean_file, read_run
from .summed_round import SUMMED_ROUND, write_round

_JOURNAL = "run.jsonl"
_FILES = (
    *(_JOURNAL, INITIAL, mean_file("*"), SUMMED_ROUND),
    *("state/*.json", "state/*.arrays", "peer/.lock", "peer/*/"),
)
_WAIT_S = 10.0
"""Seconds to wait for the lock of the folder, since processes of a killed run may still exit."""


class Checkpoint:
    """A checkpoint folder, opened for writing by the current run; see :func:`open_checkpoint`.

    Attributes
    ----------
    saved : SavedRun, optional
        The earlier run in the folder.
    round : int
        The last round from which a run can be resumed.
    has_states : bool
        False if the release that wrote it did not save ``Context.state``.
    is_unattended : bool
        True under ``flwr-gossip run``: nobody is there to resume again after a refusal.
    """

    def __init__(self, folder: Path, is_unattended: bool = False) -> None:
        self.folder = folder
        self.is_unattended = is_unattended
        self.saved: SavedRun | None = None
        self.round = 0
        self.has_states = True
        self.saves_states = True  # until a site reports that its Context.state is at risk
        self._journal = Journal(folder / _JOURNAL)
        self._upgraded: list[Record] = []  # the records, if the journal has an older format
        self._unsaved: Outcome = []
        self._events: tuple[Event, ...] = ()  # those that are not written yet
        self._members = Members()  # as last written
        self._plan: Plan | None = None  # likewise
        self._run_no = 0  # likewise
        self._warned: set[str] = set()
        if self._journal.records:
            records = self._in_current_format(self._journal.records)
            self.saved = read_run(folder, records, (folder / _JOURNAL).stat().st_mtime)
            self.round = self.saved.state.last
            self.has_states = int(self._journal.records[0]["format"]) >= FIRST_WITH_STATES
            self._members = self.saved.state.members

    def begin(self, strategy: str, spec: RunSpec, plan: Plan, members: Sequence[Member]) -> None:
        """Write the description of a new run, before its first round."""
        header = RunHeader(
            version=plugin_version(),
            training=spec.training,
            run=run_identity(strategy, spec.settings, plan, spec.noise),
            roster=tuple(member.join_reply for member in members),
            plan=plan.to_json(),
            whole_models=spec.whole_models,
            one_part_each=spec.one_part_each,
            as_server=spec.initial.replaces_server,
            is_masked=spec.is_masked,
        )
        with self._required():
            self._write_model(INITIAL, spec.initial.full_model)
            self._append(header)
        self._plan = plan

    def begin_resumed(self, saved: SavedRun) -> int:
        """Return the number of the run that resumes ``saved``, once it is on disk.

        Peers refuse a run if they know one with a higher number. So no number may be used twice,
        even if a run dies before its first segment ends.
        """
        run_no = saved.run_no + 1
        with self._required():
            delete_unfinished(self.folder)
            if self._upgraded:
                self._journal.replace(self._upgraded)
            self._append(Resumption(run_no))
        self._run_no = run_no
        if not self.has_states and saved.header.run.get("private"):
            text = (
                "The release that wrote this checkpoint did not save the private layers, so these "
                "start from their initial values again: allow some rounds to train them."
            )
            log(WARNING, text)
        return run_no

    def go_back(self, repeated_sums: RepeatedSums | None = None) -> int:
        """Roll back the unfinished order; return the run number that makes the peers drop it."""
        with self._required():
            (self.folder / SUMMED_ROUND).unlink(missing_ok=True)
            self._append(Abandoned(repeated_sums))
        return self.next_run()

    def next_run(self) -> int:
        """Take a new run number, and return it."""
        with self._required():
            self._append(Resumption(self._run_no + 1))
        self._run_no += 1
        return self._run_no

    def write_ahead(self, record: SummedRound) -> None:
        """Save the record of a round with masked sums, if a resumed run could replay it."""
        if record.round == self.round + 1 and not self._has_former_form:
            with suppress(OSError):  # the segment's end meets the same error, and reports it
                write_round(self.folder, record, self._unsaved)

    @property
    def _has_former_form(self) -> bool:
        """True if the model has changed its form since, so that a resume could read no new mean."""
        return merged(ModelChange, self._unsaved).reshaped is not None

    def weigh_equally(self) -> None:
        """Correct the header of a run whose strategy turns out to take a plain mean."""
        with self._required():
            header, *entries = Journal(self.folder / _JOURNAL).records
            header["run"]["weighting"] = EQUAL
            self._journal.replace([header, *entries])

    def add(self, change: Change) -> None:
        """Buffer a change, and write all changes of a segment in one line when it ends.

        Changes of the members are written at once, before the segment in which the run may die. A
        removed node would otherwise be back after a resume, and a new one could get another number
        than that under which its peer counts its privacy budget.
        """
        self._unsaved.append(change)
        if isinstance(change, NewEvents):
            self._events += change.events
        if self._events and (self.saved or self._plan):  # the header must be the first line
            with suppress(OSError):  # the next change tries again
                self._append(SavedEvents(self._events))
                self._events = ()
        match change:
            case CostChange():
                self._note_problems(change.reports)
            case NodeChange() if change.members:
                with suppress(OSError):  # the end of the segment tries again, and reports it
                    self._write_members(change.members)
            case ProgressChange() if change.order:
                with suppress(OSError):  # the segment's end meets the same error, and reports it
                    self._append(SavedOrder.of(change.order))
                    if self._has_former_form:
                        self._append(Abandoned())
            case ProgressChange() if change.reached:
                with suppress(OSError):  # its time tells a resumed run how long this one has lived
                    (self.folder / _JOURNAL).touch()
            case ProgressChange() if change.end:
                self._save(self._unsaved, change.end)

    def _note_problems(self, reports: Iterable[tuple[int, Report]]) -> None:
        for node, report in reports:
            warning = section_in(report).warning
            failed_before, failed_after = report.disk.failed_writes
            if warning or failed_after > failed_before:
                self.saves_states = False
            if warning:
                warn_once(
                    self._warned, str(node), "%s: %s", node_name(node), sanitize(warning, MAX_TEXT)
                )

    def _save(self, outcome: Outcome, end: SegmentEnd) -> None:
        """Write a segment; log an error, such as a full disk, and continue."""
        progress = merged(ProgressChange, outcome)
        last = self.round if progress.last is None else progress.last
        plan = progress.plan or self._plan
        served = merged(ModelChange, outcome).served
        try:
            self._write_members(merged(NodeChange, outcome).members or self._members)
            if not end.has_stored_models:
                raise OSError(f"the nodes' models could not be saved in {self.folder}")
            if served:
                self._write_model(mean_file(served.round), served.arrays)
            self._append(self._segment(last, outcome, plan))
        except OSError as error:
            text = "could not write the checkpoint after round %d, so it stays at round %d: %s"
            log(WARNING, text, last, self.round, error)
            # The next segment writes these as well. The reports are large, and are not stored.
            self._unsaved = [
                msgspec.structs.replace(c, reports=()) if isinstance(c, CostChange) else c
                for c in compacted(outcome)
            ]
            return
        self._unsaved = []
        self.round = last
        self._plan = plan
        (self.folder / SUMMED_ROUND).unlink(missing_ok=True)
        if served:  # only now that the journal names the new model can the old one go
            self._delete_means_except(served.round)

    def _segment(self, last: int, outcome: Outcome, plan: Plan | None) -> SavedSegment:
        """Return a segment's journal line, which includes only the new parts of the plan."""
        if plan is None or plan is self._plan:
            return SavedSegment.of(last, outcome, "")
        turns = tuple(turn for turn in turns_of(plan) if turn[0] > self.round)
        decided = tuple(d for d in plan.recent(self.round + 1).decided if d.round <= last)
        fixed = _fixed_part(plan)
        has_news = turns or decided
        is_known = has_news and self._plan is not None and fixed == _fixed_part(self._plan)
        segment = SavedSegment.of(last, outcome, "" if is_known else fixed.to_json(), turns)
        return msgspec.structs.replace(segment, decided=decided)

    def _delete_means_except(self, kept_round: int) -> None:
        for path in self.folder.glob(mean_file("*")):
            round = path.stem.partition("-")[2]
            if round.isdecimal() and int(round) != kept_round:
                path.unlink(missing_ok=True)

    def _write_members(self, members: Members) -> None:
        if members != self._members:
            self._append(members)
            self._members = members

    def _append(self, line: RunHeader | Entry) -> None:
        self._journal.append(msgspec.to_builtins(line, str_keys=True))

    def _write_model(self, name: str, arrays: ArrayRecord) -> None:
        tensors, nbytes, views = stream(from_record(arrays))
        model = EncodedModel(tensors, nbytes, tuple(views))
        write_atomic(self.folder / name, to_parts(model, {}), durable=True)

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

    def _in_current_format(self, records: Sequence[Record]) -> list[Record]:
        number, version = records[0].get("format"), records[0].get("version")
        where = f"the checkpoint in {self.folder}"
        current: list[Record] = CHECKPOINT.upgrade(list(records), number, where, version)
        if number != CHECKPOINT.number:
            current[0] = current[0] | {"format": CHECKPOINT.number, "version": plugin_version()}
            self._upgraded = current
        return current


def _fixed_part(plan: Plan) -> Plan:
    """Return the plan without what each round adds to it."""
    return replace(with_turns(plan, ()), decided=())


@contextmanager
def open_checkpoint(
    settings: Settings,
    run_folder: RunFolder | None,
    *,
    is_unattended: bool = False,
    continues: bool = False,
) -> Iterator[Checkpoint | None]:
    """Open the checkpoint folder of a new or a resumed run; yield None if there is none.

    With ``continues``, a run in the folder ``checkpoint`` is resumed.

    Raises
    ------
    RunError
        If the checkpoint belongs into the run folder, and none is written.
    CheckpointError
        If the folder cannot be used, another run is writing to it, there is no run to resume, or
        a new run would overwrite an earlier one.
    """
    field = "resume" if settings.resume else "checkpoint"
    path = settings.resume or settings.checkpoint
    if not path:
        yield None
        return
    if isinstance(path, bool):
        if run_folder is None:
            raise RunError(
                "checkpoint is True, which needs a run folder, but none is written; name a "
                "folder for the checkpoint, or for the run."
            )
        path = run_folder.path / "checkpoints"
    folder = Path(path).expanduser().absolute()
    if settings.resume and not (folder / _JOURNAL).exists():
        inner = folder / "checkpoints"
        raise CheckpointError(
            f"resume is {str(path)!r}, which has no checkpoint: there is no {folder / _JOURNAL}. "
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
        hide_output(folder, _FILES)
        checkpoint = Checkpoint(folder, is_unattended)
        saved = checkpoint.saved
        if settings.resume and saved is None:
            raise CheckpointError(
                f"resume is {str(folder)!r}, where a run ended before its first round: start a new "
                "run."
            )
        if saved is not None and not (settings.resume or continues):
            raise CheckpointError(
                f"checkpoint is {str(folder)!r}, which has a run up to round {saved.state.last}. "
                f"Continue it with resume={str(folder)!r}, or give another folder."
            )
        yield checkpoint
