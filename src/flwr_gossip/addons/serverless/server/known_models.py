"""Identifies the model behind the arrays that a user's strategy sends or returns.

Under ``serverless``, the strategy handles *contents* (the arrays of a Flower record, often loaded
lazily), while orders need a :class:`.ModelRef`. Recognizing a model that the nodes already have
saves uploading it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from flwr_gossip.addons.bridge.arrays.deferred import (
    Deferred,
    content_in,
    deferred,
    has_numbers_of,
    is_unread,
    record_of,
)
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.flower_internals import content_of
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.strategies.values.initial import InitialModel

from .access import ModelRef
from .model_store import ModelStore
from .uploads import needed_shapes


@dataclass
class KnownModels:
    """Translates between contents and the references of a :class:`.ModelStore`."""

    store: ModelStore
    _recent: list[ModelRef] = field(default_factory=list)  # a content may be a copy of these

    def __post_init__(self) -> None:
        self._initial = self._new_initial()

    def follow_first(self, content: Any) -> None:
        """Restart from the first model sent for training, if it has arrays that the run lacks.

        A strategy may send extra arrays with each model, such as control variates. A resumed run
        could not know them, so this needs a run without a checkpoint.
        """
        run = self.store.run
        if self.store.last.round:
            return
        try:
            self.ref_of(content)
        except ModelError:
            if not run.checkpointer.gives_up(f"{self.store.name} sends further arrays"):
                return
            run.begin_with(InitialModel.of(record_of(content), run.spec.settings, True))
            self.store.forget_models_at_nodes()
            self._initial = self._new_initial()
            self._recent = []

    def content(self, ref: ModelRef, is_old: bool) -> Any:
        """Return a lazily loaded content for user code, in Flower's old API if ``is_old``."""
        return deferred(ref, partial(self._load, ref, is_old), is_old)

    def ref_of(self, content: Any) -> ModelRef:
        """Find or register a content's model; raise ``ModelError`` if it does not fit the nodes."""
        origin = content.model if isinstance(content, Deferred) else None
        if isinstance(origin, ModelRef) and is_unread(content):
            return origin
        run, records = self.store.run, self.store.records
        record = record_of(content)
        for ref in [origin, *reversed(self._recent), self._initial]:
            if (
                isinstance(ref, ModelRef)
                and ref in records
                and has_numbers_of(record, records[ref])
            ):
                return ref
        needed_shapes(record, run)
        self._recent.append(self.store.add(None, record))
        return self._recent[-1]

    def is_model_of(self, content: Any, ref: ModelRef) -> bool:
        """Return whether a content has the numbers of this model, without fetching either."""
        if is_unread(content):
            return content.model is ref
        record = self.store.records.get(ref)
        return record is not None and has_numbers_of(record_of(content), record)

    def begin_round(self, sent: Sequence[ModelRef]) -> None:
        """Forget all but the ``sent`` models, and fetch the others if user code has kept them."""
        self._recent = list(sent)
        self.store.fetch_kept(without=sent)
        self._recent = [ref for ref in sent if ref in self.store.records]

    def _new_initial(self) -> ModelRef:
        content = content_of(self.store.run.spec.initial.full_model)
        return self.store.add(ModelAtNodes(), record_of(content))

    def _load(self, ref: ModelRef, is_old: bool) -> Any:
        self._recent.append(ref)
        return content_in(self.store.record(ref), is_old)
