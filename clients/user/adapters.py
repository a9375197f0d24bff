"""Adapters between a model and the records that the user's functions take and return.

There is one for each of Flower's client APIs. In the message API a message has one ArrayRecord and
one ConfigRecord, under keys that the strategy chooses. The legacy ``client_fn`` uses fixed records
named ``fitins.*`` and ``fitres.*``.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from msgspec import Struct

from flwr_gossip.clients.outcomes import Metrics, Noise, TrainReply
from flwr_gossip.server_free.arrays.layouts import ArrayLayout, Names
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import ModError
from flwr_gossip.server_free.flower_internals import (
    ClientAppCallable,
    Placement,
    filled,
    from_record,
    metrics_of,
    to_record,
)
from flwr_gossip.server_free.messages import OLD_METRICS, OLD_RESULT, PlainRecords
from flwr_gossip.server_free.messages.requests import RunSetup

from .records import plain_records, record_of, records_of
from .trained import completed, fits_in_order
from .withheld_errors import reply_text, screened


class Returned(NamedTuple):
    """The trained model under the initial names, the reply's array names, and extra records."""

    model: dict[str, np.ndarray]
    names: Names
    wider: Model
    """The returned arrays that have wider floats than the model, before they were cast."""
    extra_records: dict[str, Model]


def adapter_for(placement: Placement, run: RunSetup) -> Adapter:
    """Return the adapter for the API of the running app."""
    growing = frozenset(run.options.roles.growing)
    if placement.legacy:
        return ClientFnAdapter(run.wishes.as_sent, growing)
    # Unless the run is server-directed, one config may serve many rounds.
    as_sent = run.wishes.as_sent and run.ordered is not None
    travelling = run.options.travelling
    return MessageApiAdapter(run.arrays_key, run.config_key, travelling, growing, as_sent)


class MessageApiAdapter(Struct, frozen=True):
    """The adapter for Flower's message API.

    ``travelling`` names the extra records that are exchanged with the model, and ``growing`` the
    vectors that may have any length. With ``as_sent``, nothing is added to the config.
    """

    arrays_key: str = "arrays"
    config_key: str = "config"
    travelling: tuple[str, ...] = ()
    growing: frozenset[str] = frozenset()
    as_sent: bool = False

    def wrap(
        self,
        model: Model,
        extra_records: Mapping[str, Model],
        config: ConfigRecord,
        evaluating: bool,
    ) -> RecordDict:
        """Return an ArrayRecord for the model and for each extra record, and one ConfigRecord."""
        records: dict[str, Any] = {self.arrays_key: to_record(model)}
        records |= {name: to_record(arrays) for name, arrays in extra_records.items()}
        records[self.config_key] = config
        return filled(RecordDict(), records)

    def arrays(self, content: RecordDict, start: Model, layout: ArrayLayout) -> Returned:
        """Return the trained model and the extra records in a reply.

        The model is the only ArrayRecord that is not named in ``travelling``. ``start`` is the
        model that the function was called with.
        """
        records = records_of(content, ArrayRecord)
        models = {key: record for key, record in records.items() if key not in self.travelling}
        if len(models) != 1:
            raise ModError(
                f"the train function must return exactly one ArrayRecord, got {len(models)} "
                f"({sorted(models)}). Return the trained model as "
                f'Message(RecordDict({{"{self.arrays_key}": ArrayRecord(...), ...}}), '
                "reply_to=msg). Name other records in the strategy's option travelling, which is "
                f"{list(self.travelling)}. With serverless, that needs secure=False."
            )
        trained = from_record(next(iter(models.values())))
        if not trained and start:
            raise ModError(
                "the train function returned an ArrayRecord without arrays. It must return the "
                "trained model: ArrayRecord(model.state_dict())."
            )
        extra = {name: from_record(records[name]) for name in self.travelling if name in records}
        return Returned(*completed(trained, start, layout, self.growing), dict(extra))

    def metrics(self, content: RecordDict) -> Metrics:
        """Return the values of all MetricRecords."""
        return metrics_of(content)

    def records(self, content: RecordDict, without: Collection[str]) -> PlainRecords:
        """Return the records of a reply, except for the ArrayRecords named in ``without``."""
        return plain_records(content, without)

    def group_id(self, round: int, sent: str) -> str:
        """Return the group id for a call's message: the ServerApp's id, ``sent``."""
        return sent


class ClientFnAdapter(Struct, frozen=True):
    """The adapter for ``ClientApp(client_fn=...)`` with a ``Client`` or ``NumPyClient``.

    With ``as_sent``, the config and the records have the form that Flower's old strategies expect.
    """

    as_sent: bool = False
    growing: frozenset[str] = frozenset()

    def wrap(
        self,
        model: Model,
        extra_records: Mapping[str, Model],
        config: ConfigRecord,
        evaluating: bool,
    ) -> RecordDict:
        """Return the records of a FitIns or EvaluateIns; arrays are named by their position."""
        prefix = "evaluateins" if evaluating else "fitins"
        numbered = _numbered(model.values())
        return RecordDict({f"{prefix}.parameters": to_record(numbered), f"{prefix}.config": config})

    def arrays(self, content: RecordDict, start: Model, layout: ArrayLayout) -> Returned:
        """Return the fitted parameters, under the names that the arrays have in ``start``.

        A legacy reply has only one set of parameters, so nothing travels beside them.
        """
        self._check_status(content, "fitres")
        record = record_of(content, "fitres.parameters", ArrayRecord)
        fitted = list(from_record(record or ArrayRecord()).values())
        returned = _numbered(fitted)
        if fits_in_order(fitted, start, self.growing):  # a list has no names of its own
            returned = dict(zip(start, fitted, strict=True))
        return Returned(*completed(returned, start, layout, self.growing), {})

    def metrics(self, content: RecordDict) -> Metrics:
        """Return num-examples, the loss if it is an evaluation, and all numeric metrics."""
        metrics: Metrics = {}
        for name, record in records_of(content, MetricRecord).items():
            for key, value in record.items():
                metrics[{"num_examples": "num-examples"}.get(key, key)] = value
            self._check_status(content, name.partition(".")[0])
        # A metric cannot change the number of examples.
        examples = {k: v for k, v in metrics.items() if k == "num-examples"}
        for name, config in records_of(content, ConfigRecord).items():
            if name.endswith(".metrics"):
                numeric = {k: v for k, v in config.items() if isinstance(v, int | float)}
                metrics |= {k: int(v) if isinstance(v, bool) else v for k, v in numeric.items()}
        return metrics | examples

    def group_id(self, round: int, sent: str) -> str:
        """Return the group id that Flower's old API gives a call's message: the round."""
        return str(round or "")

    def records(self, content: RecordDict, without: Collection[str]) -> PlainRecords:
        """Return the result's fields and its metrics of all types, if they are wanted.

        The records themselves are Flower's, and not the user's.
        """
        if not self.as_sent:
            return {}
        configs = records_of(content, ConfigRecord).items()
        sent = {
            k: v for name, record in configs if name.endswith(".metrics") for k, v in record.items()
        }
        return {
            "metrics": ("metrics", self.metrics(content)),
            OLD_RESULT: ("config", metrics_of(content)),
            OLD_METRICS: ("config", sent),
        }

    @staticmethod
    def _check_status(content: RecordDict, prefix: str) -> None:
        record = record_of(content, f"{prefix}.status", ConfigRecord)
        status: Mapping[str, Any] = {} if record is None else dict(record.items())
        if int(status.get("code", 0)) != 0:
            text = reply_text(str(status.get("message", "")))
            raise ModError(f"the client returned status {status['code']}: {text}")


Adapter = MessageApiAdapter | ClientFnAdapter
"""Converts a model in the user's layout and its extra records to an input, and the reply back.

The methods raise ``ModError`` if the reply is invalid.
"""


def views_of(
    model: Model, layout: ArrayLayout, content: RecordDict
) -> tuple[Model, dict[str, Model]]:
    """Return ``model`` and the extra records as views of ``content``, the result of ``wrap``.

    They need no memory of their own, and the user's function cannot change them.
    """
    records = records_of(content, ArrayRecord)
    (_, main), *extra = ((key, from_record(record)) for key, record in records.items())
    views = dict(model)
    for (_, name), view in zip(layout.pairs(model), main.values(), strict=True):
        # Private arrays are empty in the model, and integers may be floats there. Both stay so.
        if model[name].size and view.dtype == model[name].dtype:
            views[name] = view
    return views, dict(extra)


def _numbered(arrays: Iterable[np.ndarray]) -> dict[str, np.ndarray]:
    return {str(index): array for index, array in enumerate(arrays)}


def checked_reply(reply: object, kind: str) -> Message:
    """Return the reply of the user's function; raise ``ModError`` if it is not a message."""
    if isinstance(reply, Message):
        return screened(reply)
    raise ModError(
        f"the {kind} function must return a Message, got {type(reply).__name__}: return "
        "Message(content, reply_to=msg)."
    )


def plain_training(train: ClientAppCallable, msg: Message, ctxt: Context) -> TrainReply:
    """Call and time the train function, without checking for privacy noise."""
    started_at = time.perf_counter()
    content = trained_content(checked_reply(train(msg, ctxt), "train"))
    return TrainReply(content, time.perf_counter() - started_at, Noise())


def trained_content(reply: Message) -> RecordDict:
    """Return the content of the train function's reply; raise ``ModError`` if it is an error."""
    if reply.has_error():
        raise ModError(reply.error.reason or f"error code {reply.error.code}")
    return reply.content
