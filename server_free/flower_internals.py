"""All imports of Flower's internal API.

Flower keeps ``flwr.app``, ``flwr.clientapp``, ``flwr.serverapp`` and their public subpackages
stable. Everything else that this package needs is collected here, since a new Flower release may
break it. docs/architecture.md lists the files that also depend on how Flower behaves.
``make test-flower VERSION=...`` runs the tests with another release.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from inspect import getclosurevars, signature
from io import BytesIO
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr import common, server
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Error,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.client.mod import LocalDpMod as _LegacyLocalDpMod
from flwr.client.mod import utils as _mod_wrappers
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.common.config import flatten_dict as flatten_dict
from flwr.common.config import fuse_dicts as fuse_dicts
from flwr.common.config import parse_config_args as parse_config_args
from flwr.common.constant import ErrorCode as ErrorCode
from flwr.common.constant import SType
from flwr.server.compat import app as _old_app
from flwr.server.compat.app import start_grid as start_grid
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.workflow import DefaultWorkflow
from flwr.server.workflow.constant import MAIN_PARAMS_RECORD
from flwr.serverapp import Grid
from flwr.supercore.run import Run as Run
from flwr.supercore.task_identity import TaskIdentity

from .models import Model

ClientAppCallable = Callable[[Message, Context], Message]
Mod = Callable[[Message, Context, ClientAppCallable], Message]

LOCAL_DP_MODS = (LocalDpMod, _LegacyLocalDpMod)
"""Flower's mods that add noise at the node: for the message API, and for a ``client_fn``."""

old = SimpleNamespace(
    Code=common.Code,
    EvaluateRes=common.EvaluateRes,
    FitRes=common.FitRes,
    History=server.History,
    Parameters=common.Parameters,
    Status=common.Status,
    bytes_to_ndarray=common.bytes_to_ndarray,
    ndarrays_to_parameters=common.ndarrays_to_parameters,
    parameters_to_ndarrays=common.parameters_to_ndarrays,
    GridClientProxy=GridClientProxy,
    Server=server.Server,
    SimpleClientManager=server.SimpleClientManager,
    Strategy=server.strategy.Strategy,
    FedAvg=server.strategy.FedAvg,
    FedProx=server.strategy.FedProx,
    FaultTolerantFedAvg=server.strategy.FaultTolerantFedAvg,
)
"""The names of Flower's old server API, which ``ServerApp(server_fn=...)`` still runs."""

OLD_LOOPS = (
    (_old_app, "run_fl"),
    (DefaultWorkflow, "__call__"),
    (import_module("flwr.server.server"), "_handle_finished_future_after_fit"),
)
"""The owners and names of the old API's two loops, and of the function that takes a result."""

_MAX_DEPTH = 200

_INT64_MAX = (1 << 63) - 1


def set_message_id(message: Message, message_id: str) -> None:
    """Set the id of a message, as Flower's grids do when they send it."""
    message.metadata.__dict__["_message_id"] = message_id


def set_task_identity(identity: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
    """Set (task id, run id, node id) of this process and return the previous values.

    A ``Message`` cannot be created without them, and only Flower's own runtimes set them.
    """
    task = TaskIdentity
    before = task._task_id, task._run_id, task._node_id
    task._task_id, task._run_id, task._node_id = identity
    return before


def is_simulation(grid: Grid) -> bool:
    """Return True for the grid of Flower's simulation, which runs in this process."""
    return type(grid).__name__ == "InMemoryGrid"


def unavailable(message: Message, reason: str = "the node is offline") -> Message:
    """Return an error reply to a message that its node cannot get.

    Up to Flower 1.42, the SuperLink creates the same reply itself.
    """
    return Message(Error(ErrorCode.NODE_UNAVAILABLE, reason), reply_to=message)


@contextmanager
def announced_replies(grid: Grid) -> Iterator[set[str]]:
    """Collect the ids of the messages whose replies the SuperLink announces during the block.

    Flower's grid first gets a list of replies, and then their contents. If the upload of one broke,
    Flower 1.43 drops it and logs only its own id, so nothing but that list tells which message it
    answers. The set stays empty for a grid without a SuperLink.
    """
    announced: set[str] = set()
    client: Any = getattr(grid, "_runtime_client", None)
    pull = getattr(client, "PullMessages", None)
    if pull is None:
        yield announced
        return

    def observed(*args: Any, **kwargs: Any) -> Any:
        response = pull(*args, **kwargs)
        announced.update(reply.metadata.reply_to_message_id for reply in response.messages_list)
        return response

    client.PullMessages = observed
    try:
        yield announced
    finally:
        client.PullMessages = pull


@dataclass(frozen=True, slots=True)
class Placement:
    """Position of a running mod in its ClientApp.

    Attributes
    ----------
    num_mods_before : int
        Number of mods that were called before it.
    legacy : bool
        Whether the app was created with ``client_fn``.
    app : ClientApp or None
        The app, or None if the mod was called outside one.
    """

    num_mods_before: int
    legacy: bool
    app: ClientApp | None = None

    @property
    def mods(self) -> list[Mod] | None:
        """The app's ``mods``, without those of single functions; None if unknown."""
        return getattr(self.app, "_mods", None)

    def has_function(self, category: str) -> bool:
        """Return True if the app has, or may have, a function for ``category``, such as "train"."""
        functions = getattr(self.app, "_registered_funcs", None)
        return self.legacy or functions is None or f"{category}.default" in functions

    def evaluate_function(self, call_next: ClientAppCallable) -> ClientAppCallable:
        """Return the app's evaluate function, for a mod that was called with ``call_next``.

        It includes the app's mods. A ``client_fn`` handles all messages in one function.
        """
        functions = getattr(self.app, "_registered_funcs", {})
        found: ClientAppCallable = functions.get("evaluate.default", call_next)
        return found


def find_placement() -> Placement:
    """Return the placement of the calling mod.

    Flower does not tell a mod its position, so this counts Flower's mod wrappers on the call stack
    up to the nearest ``ClientApp.__call__``. A mod that is called outside an app, for instance in
    a test, is treated as the first mod of an app without ``client_fn``.
    """
    wrappers = 0
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if frame.f_code is ClientApp.__call__.__code__:
            app = frame.f_locals.get("self")
            legacy = getattr(app, "_call", None) is not None
            return Placement(max(0, wrappers - 1), legacy, app)
        if frame.f_code.co_filename == _mod_wrappers.__file__:
            wrappers += 1
    return Placement(num_mods_before=0, legacy=False)


def running_server() -> tuple[Any, Any, Grid] | None:
    """Return the ``Server`` that has called an old strategy, its ``ServerConfig``, and the grid.

    Flower tells a strategy none of them, so they come from the call stack.
    """
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if frame.f_code is start_grid.__code__:
            found = frame.f_locals
            return found["initialized_server"], found["initialized_config"], found["grid"]
    return None


def after_fit(server: Any, function: Callable[[], None]) -> None:
    """Call a function once when the running ``fit`` of a ``Server`` has returned."""

    def disconnect(*args: Any, **kwargs: Any) -> None:  # Flower's next call
        del server.disconnect_all_clients
        function()
        server.disconnect_all_clients(*args, **kwargs)

    server.disconnect_all_clients = disconnect


def workflow_tensors(context: Any) -> list[bytes]:
    """Return the server's current tensors in the context of a ``DefaultWorkflow``."""
    return [array.data for array in context.state.get(MAIN_PARAMS_RECORD, {}).values()]


def old_metrics_of(content: RecordDict) -> dict[str, Any] | str:
    """Return the numbers in the reply of a ``client_fn``, or its complaint if it has failed."""
    found = metrics_of(content)
    found["num-examples"] = found.pop("num_examples", 0)
    for name, record in content.config_records.items():
        if name.endswith(".status") and record["code"]:
            return str(record["message"])
        if name.endswith(".metrics"):
            found |= {k: float(v) for k, v in record.items() if isinstance(v, int | float)}
    return found


def old_evaluation(loss: Any, metrics: Mapping[Any, Any] | None) -> dict[str, Any]:
    """Return the loss and the numeric metrics that ``evaluate`` of an old strategy has returned."""
    return {
        str(name): float(value)
        for name, value in {"loss": loss, **(metrics or {})}.items()
        if hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0
        if not isinstance(value, str)  # numpy's strings have both
    }


def start_functions() -> list[tuple[Any, str]]:
    """Return each module from which a script can import a ``start_*`` function, and its name."""
    names = ("start_server", "start_client", "start_numpy_client", "start_simulation")
    places = ("server", "client", "simulation", "compat.server.app", "compat.client.app")
    modules = [import_module(f"flwr.{place}") for place in places]
    return [(module, name) for module in modules for name in names if hasattr(module, name)]


def client_of(client_fn: Any, context: Context) -> Any:
    """Return the ``Client`` of a ``client_fn`` that takes either a context or a ``cid``."""
    # Flower's rule. Its own adapter would log a deprecation in each call.
    first = next(iter(signature(client_fn).parameters.values()))
    takes_cid = first.annotation in (str, "str") or first.name == "cid"
    cid = str(context.node_config.get("partition-id", context.node_id))
    return client_fn(cid if takes_cid else context).to_client()


def is_installed_app(folder: Path) -> bool:
    """Return True for a folder into which Flower has unpacked a FAB: ``apps/NAME.VERSION.HASH``."""
    return bool(re.fullmatch(r".+\.\d+\.[0-9a-f]{8}", folder.name))


def mods_in(call_next: ClientAppCallable) -> list[Mod]:
    """Return the mods that run in ``call_next``, the outermost one first.

    Unlike :attr:`Placement.mods`, they include those of a single function.
    """
    found: list[Mod] = []
    code = getattr(call_next, "__code__", None)
    while code is not None and code.co_filename == _mod_wrappers.__file__:
        wrapped = getclosurevars(call_next).nonlocals
        found.append(wrapped["_mod"])
        call_next = wrapped["_ffn"]
        code = getattr(call_next, "__code__", None)
    return found


def with_mods(call_next: ClientAppCallable, mods: list[Mod]) -> ClientAppCallable:
    """Return ``call_next`` with ``mods`` in place of those that :func:`mods_in` finds."""
    for _ in mods_in(call_next):
        call_next = getclosurevars(call_next).nonlocals["_ffn"]
    return _mod_wrappers.make_ffn(call_next, mods)


def metrics_of(content: RecordDict) -> dict[str, Any]:
    """Return the metrics of all records in a reply."""
    records = [record for record in content.values() if isinstance(record, MetricRecord)]
    return {key: value for record in records for key, value in record.items()}


def content_bytes(content: RecordDict) -> int:
    """Return the size in bytes of the records as Flower sends them, without serializing them.

    The functions below compute the sizes of Flower's protobuf fields. Serializing each message a
    second time, only to count its bytes, takes five times as long, which shows with many nodes.
    """
    return sum(_record_bytes(record) for record in content.values())


def _record_bytes(record: ArrayRecord | ConfigRecord | MetricRecord) -> int:
    if isinstance(record, ArrayRecord):
        return len(record.deflate()) + sum(len(array.data) for array in record.values())
    body = sum(
        _delimited(_key_bytes(key) + _delimited(_value_bytes(value)))
        for key, value in record.items()
    )
    return _head_bytes(type(record)) + len(str(body)) + body


@lru_cache(maxsize=8)
def _head_bytes(kind: type[ConfigRecord] | type[MetricRecord]) -> int:
    """Return the size of a record's header, without the digits of the body's length."""
    return len(kind().deflate()) - len("0")


@lru_cache(maxsize=256)
def _key_bytes(key: str) -> int:
    return _delimited(_text_bytes(key)) if key else 0


def _value_bytes(value: object) -> int:
    if isinstance(value, (str, bytes)):
        return _delimited(_text_bytes(value))
    if isinstance(value, list):
        return 1 + _delimited(_list_bytes(value))  # the field tags of lists have two bytes
    return 1 + _number_bytes(value)


def _list_bytes(values: list[Any]) -> int:
    if not values:
        return 0
    if isinstance(values[0], (str, bytes)):
        return sum(_delimited(_text_bytes(value)) for value in values)
    return _delimited(sum(_number_bytes(value) for value in values))


def _number_bytes(value: object) -> int:
    if not isinstance(value, int):
        return 8
    if isinstance(value, bool):
        return 1
    # Integers are zigzag-encoded (the sign is the last bit), except for those beyond int64.
    return _varint_bytes(value if value > _INT64_MAX else 2 * value if value >= 0 else ~(2 * value))


def _text_bytes(text: str | bytes) -> int:
    return len(text if isinstance(text, bytes) or text.isascii() else text.encode())


def _delimited(size: int) -> int:
    """Return the size of a length-delimited field with ``size`` bytes of content."""
    return size + 2 if size < 128 else 1 + _varint_bytes(size) + size


def _varint_bytes(number: int) -> int:
    """Return the size of a number as a protobuf varint (7 bits per byte)."""
    return (number.bit_length() + 6) // 7 or 1


# ----- models in records
#
# Flower stores each array as the bytes of an .npy file. Apart from the training itself, reading and
# writing them is the largest cost of a round. So it is done here with fewer copies than in Flower.


def record_with(content: Any) -> ArrayRecord:
    """Return a record that keeps its arrays in the mapping ``content``, without reading it."""
    record = ArrayRecord()
    record.__dict__["_data"] = content
    return record


def content_of(record: ArrayRecord) -> Any:
    """Return the mapping in which a record keeps its arrays."""
    return record.__dict__["_data"]


def from_record(record: ArrayRecord) -> dict[str, np.ndarray]:
    """Return read-only views of a record's arrays by name, in the record's order.

    They equal ``array.numpy()``, but nothing is copied, and the headers are cached.
    """
    model = {}
    for name, array in record.items():
        data = array.data
        if array.stype != SType.NUMPY or data[:8] != b"\x93NUMPY\x01\x00":
            model[name] = array.numpy()  # not an .npy file of version 1.0
            continue
        start = 10 + int.from_bytes(data[8:10], "little")
        shape, fortran, dtype = _parsed(data[:start])
        flat = np.frombuffer(data, dtype=dtype, offset=start)
        model[name] = flat.reshape(shape, order="F" if fortran else "C")
    return model


def to_record(model: Model) -> ArrayRecord:
    """Return a record of the model's arrays by name, in the model's order.

    Its entries equal ``Array(array)``, but the data are copied only once.
    """
    record = ArrayRecord()  # its constructor would create every Array a second time
    for name, array in model.items():
        array = np.asarray(array)
        dtype, header = _header(array.dtype, array.shape)
        content = np.ascontiguousarray(array).data.cast("B") if array.size else b""
        record[name] = Array(dtype, array.shape, SType.NUMPY, b"".join((header, content)))
    return record


@lru_cache(maxsize=4096)
def _parsed(header: bytes) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    stream = BytesIO(header)
    np.lib.format.read_magic(stream)
    return np.lib.format.read_array_header_1_0(stream)


@lru_cache(maxsize=4096)
def _header(dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[str, bytes]:
    """Return the name of the dtype, and the header of an .npy file."""
    stream = BytesIO()
    description = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(stream, description)
    return dtype.name, stream.getvalue()
