"""Format migrations for a checkpoint's journal, a list of JSON records that begins with a header.

A run that resumes an old checkpoint writes the current formats, one file at a time. If it is killed
or the checkpoint's disk fills up, resume it again.

A training keeps the defaults of the release that began it, unless you give the option. One of
version 0.8 goes on handing out the arrays that its clients do not return, draws its nodes by its
seed, and keeps its dtypes. Corrections of wrong results apply to it too, except those of dtypes:
a training from before 0.15 goes on rounding wider replies, and the means of its integers.

Two releases have the number 0.1.0. The first, which has no option ``--version``, wrote checkpoints
of format 1. If you resume one:

- ``Gossip()`` was a ring then, and such a run resumes on a ring.
- The run goes on exchanging whole models, even if a new run would exchange them in parts.
- Its rounds have no privacy count. So the resumed run has no finite epsilon, and the log warns of
  that.
"""

from __future__ import annotations

from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.migrations.fields import Json, missing_models
from flwr_gossip.server_free.migrations.formats import Format

FIRST_WITH_STATES = 7
"""From this format on, the sites have saved ``Context.state`` and their private layers."""

_METRICS = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")
_LATER_SETTINGS: Json = {
    "algorithm": "d-sgd",
    "options of the algorithm": {},
    "robust": 0,
    "max_epsilon": None,
    "max_staleness": 0,
    "private": [],
}


def journal_1_to_3(records: list[Json]) -> list[Json]:
    """Add the settings that did not exist yet, and give each segment a type."""
    header, *segments = map(dict, records)
    # Its peers have whole models only, where nodes would now ask for parts.
    header |= {"run": _LATER_SETTINGS | header["run"], "whole_models": True}
    for segment in segments:
        segment["type"] = "segment"
        segment["missing_models"] = missing_models(segment.pop("losses"))
        segment["metrics"] = {name: segment.pop(name) for name in _METRICS}
    return [header, *segments]


def journal_3_to_4(records: list[Json]) -> list[Json]:
    """Record that models may be exchanged in parts, unless the previous step has ruled it out."""
    header, *entries = records
    return [{"whole_models": False} | header, *entries]


def journal_4_to_5(records: list[Json]) -> list[Json]:
    """Record that all nodes have equal weight, as they always had in older formats."""
    header, *entries = records
    return [header | {"run": header["run"] | {"weighting": "equal"}}, *entries]


def journal_6_to_7(records: list[Json]) -> list[Json]:
    """Record that the stored models keep the initial dtypes, and follow the guessed roles.

    So a server optimizer has state only for the arrays that were taken for weights. If the models
    are in parts, there is one part for each slot.
    """
    header, *entries = records
    return [header | {"as_server": False, "one_part_each": True}, *entries]


def journal_7_to_8(records: list[Json]) -> list[Json]:
    """Record that a training from before format 7 keeps the arrays that are not returned.

    Only the step before sets ``one_part_each``. If version 0.9 has resumed such a training and has
    dropped arrays since, its nodes may have trained layers of their own in their place.

    Also record that the sites have got the nodes of a user's graph by position.
    """
    header, *entries = records
    keeps = header["one_part_each"] and not any(entry.get("names") for entry in entries)
    if header["run"]["topology"].startswith(("edges:", "<networkx>")):
        header = header | {"rows_by_position": header["run"]["rows of the topology"]}
    return [header | {"unreturned": "keep" if keeps else None}, *entries]


def journal_9_to_10(records: list[Json]) -> list[Json]:
    """Record that the stored models keep their dtypes, and that ``unreturned`` is optional."""
    header, *entries = records
    return [header | {"predates_0_15": True}, *entries]


def journal_11_to_12(records: list[Json]) -> list[Json]:
    """Drop the keys with which a resumed run could end the earlier run's order."""
    return [record for record in records if record.get("type") != "caller"]


CHECKPOINT = Format(
    "checkpoint",
    12,
    CheckpointError,
    {
        1: journal_1_to_3,
        3: journal_3_to_4,
        4: journal_4_to_5,
        5: list,  # no node has joined or was removed
        6: journal_6_to_7,
        7: journal_7_to_8,
        8: list,  # the new fields have defaults, but earlier releases would ignore them
        9: journal_9_to_10,
        10: list,  # the model's form and a server optimizer's settings may now change in any round
        11: journal_11_to_12,
    },
)
