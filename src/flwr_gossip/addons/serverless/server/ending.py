"""The model with which a strategy ends, for the result and for the sites that save it."""

from __future__ import annotations

from flwr.app import ConfigRecord
from msgspec.structs import replace

from ....server_free.arrays.models import content_digest
from ....server_free.flower_internals import from_record
from ....strategies.loop.evaluating import evaluate_at_nodes
from ....strategies.planning.mean_model import held_slots
from ....strategies.values.order import EvaluationOrder, EvaluationTask, UserRecords
from ....strategies.values.outcome import ServedModel
from .model_store import ModelRef, ModelStore
from .uploads import shared_form


def served_model(store: ModelStore, ref: ModelRef) -> ServedModel:
    """Return a model as the result after the last round so far."""
    record = store.record(ref)
    initial, state = store.run.spec.initial, store.run.state
    if store.is_initial(ref):  # its shapes need not be those of the run
        return ServedModel(
            state.last,
            (),
            content_digest(initial.layout.arranged(from_record(initial.shared))),
            record,
        )
    model, names = shared_form(record, initial, state.names)
    return ServedModel(
        round=state.last,
        slots=tuple(held_slots(state.plan, state.last)),
        digest=content_digest(replace(initial.layout, names=names).arranged(model)),
        arrays=record,
        sent_bytes=initial.sent_bytes(model),
    )


def save_at_nodes(store: ModelStore, ref: ModelRef, strategy: str) -> set[int]:
    """Let the sites that keep final models save that of the result; return those that lack it."""
    run, roster = store.run, store.run.roster
    keeping = {node for node, one in enumerate(roster.members) if one.join_reply.saves}
    if not (run.spec.has_final_model and keeping):
        return set()
    # Sites that are absent now get it later from any node that has taken part in this order.
    nodes = sorted(roster.live if len(roster.live) < len(roster.members) else roster.saving)
    model = store.order(ref, nodes, False, store.make_ready(ref, nodes, False))
    order = EvaluationOrder(
        round=run.state.last,
        tasks=dict.fromkeys(nodes, EvaluationTask(slot=0, evaluate=False)),
        digest=run.state.result.digest,
        is_signed=True,
        save_as=strategy,
        model=model,
    )
    evaluate_at_nodes(run, order, UserRecords(ConfigRecord()))
    return keeping - {node for node, one in run.answers.reports.items() if not one.report.failure}
