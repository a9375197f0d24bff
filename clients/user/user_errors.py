"""Turns an exception in the user's code into one line for the ServerApp, with location and advice.

The most likely mistake in a train function is to read a record or a setting under a name that the
ServerApp does not send. Python's own ``KeyError: 'lr'`` does not say in which record it is missing.
"""

from __future__ import annotations

from dataclasses import replace
from logging import ERROR
from traceback import walk_tb

from flwr.app import ConfigRecord, RecordDict

from flwr_gossip.clients.outcomes import Fault
from flwr_gossip.server_free.errors import GossipError, ModelError
from flwr_gossip.server_free.messages import MIXER_FAILED
from flwr_gossip.server_free.messages.requests import RunSetup
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import last_frame, short_traceback, with_location

from .withheld_errors import withheld_error, withholds_errors


def fault_of(error: Exception, function: str, content: RecordDict, run: RunSetup) -> Fault:
    """Summarize an exception in one line, with location and advice if the user's code raised it.

    ``function`` is "train" or "evaluate", and ``content`` is the input of that function.

    The traceback goes to the log. In a simulation it goes to the ServerApp instead: all nodes share
    one terminal there, and it shows the same mistake only once, however many nodes make it. A real
    site sends less; see :mod:`.withheld_errors`.
    """
    withheld = withheld_error(error)
    if isinstance(error, GossipError) and not withheld:
        return Fault(str(error) or type(error).__name__, is_invalid=isinstance(error, ModelError))
    frame = last_frame(error)
    advice = _advice(error, content, f"{function}_config", frame.line or "") if frame else ""
    reason = f"{with_location(error)}{advice}"
    if run.local and not withholds_errors():  # the ServerApp sets run.local
        return Fault(reason, short_traceback(error))
    log(ERROR, "gossip_mod: the %s function raised %s", function, reason, exc_info=error)
    return Fault(withheld or reason)


def mixer_fault(error: Exception, run: RunSetup) -> Fault:
    """Return an exception of the user's mixer as :func:`fault_of` does."""
    fault = fault_of(error, "mix", RecordDict(), run)
    return replace(fault, reason=f"{MIXER_FAILED}: {fault.reason}")


def _advice(error: Exception, content: RecordDict, argument: str, source: str) -> str:
    """Return advice on a likely mistake, else "".

    ``argument`` names the config parameter of ``strategy.start``, and ``source`` is the line of
    code that raised the error.
    """
    if isinstance(error, TypeError) and "unsupported ScalarType BFloat16" in str(error):
        return (
            ": numpy and Flower's ArrayRecord have no bfloat16. Convert such tensors with "
            '.float(); see "Models in bfloat16" in docs/reference/algorithms.md.'
        )
    if not isinstance(error, KeyError) or not error.args:
        return ""
    key, searched = error.args[0], _searched_object(error)
    if searched is content:
        return (
            f": the message has the records {_names(content)}. Read those, or name yours in the "
            f"strategy: arrayrecord_key={key!r} for the model, configrecord_key={key!r} for the "
            "config."
        )
    if isinstance(searched, ConfigRecord) and any(searched is r for r in content.values()):
        return (
            f": the config has {_names(searched)}. Give the rest in the ServerApp: "
            f'strategy.start(..., {argument}=ConfigRecord({{"{key}": ...}})).'
        )
    if "run_config" in source:
        return f": give {key} a value in [tool.flwr.app.config] of the app's pyproject.toml."
    if "node_config" in source:
        return f': give --node-config "{key}=..." to each site, or to `simulate` or `run --local`.'
    return ""


def _searched_object(error: KeyError) -> object:
    """Return the Flower record in which the key was looked up, None if it was a plain dict.

    Flower's records look keys up in Python code, so the innermost frame is a method of the record.
    """
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return frames[-1].f_locals.get("self") if frames else None


def _names(record: RecordDict | ConfigRecord) -> str:
    return " and ".join(repr(name) for name in record) or "nothing"
