"""The tables of ``docs/options.md``. Run this file to write them anew from the table of options."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from flwr_gossip.server_free.algorithms import ALGORITHMS
from flwr_gossip.server_free.options import TABLE, Option, Place, Refused, Rule

PAGE = Path(__file__).parents[1] / "docs" / "options.md"
MARK = "<!-- The rest is written by: python tests/options_page.py -->\n"

STRATEGIES = {
    "`Gossip`": (),
    "`Teleportation`": (Place.TELEPORTATION,),
    "a search": (Place.TELEPORTATION, Place.SEARCH),
}
RUNTIMES = {
    "deployment": (Place.DEPLOYMENT,),
    "Flower's simulation": (Place.SIMULATION,),
    "in-process": (Place.IN_PROCESS, Place.FEW_WORKERS),
    "threads": (Place.IN_PROCESS,),
    "sharded": (Place.SHARDED,),
    "grid with a network": (Place.IN_PROCESS, Place.FEW_WORKERS, Place.CLOCK),
    "vectorized": (Place.SIMULATE, Place.NO_NETWORK),
    "vectorized with a network": (Place.SIMULATE, Place.NETWORK),
}


def rules_in(option: str, places: Sequence[Place]) -> list[Rule]:
    """Return the rules for an option that hold in one of the places."""
    in_places = (rule for rule in TABLE[option] if not isinstance(rule.where, Option))
    return [
        rule for rule in in_places if set(rule.where) & set(places) and rule.unless not in places
    ]


def page() -> str:
    """Return the page's introduction, and the tables as the code has them now."""
    restricted = [name for name in TABLE if rules_in(name, STRATEGIES["a search"])]
    sections = [
        PAGE.read_text("utf-8").partition(MARK)[0] + MARK,
        "## Strategies\n\nAll other options work with all three.\n",
        _matrix(restricted, STRATEGIES),
        "## Runtimes\n",
        _matrix(TABLE, RUNTIMES),
        "## Other options\n\nAll other pairs are accepted.\n",
        _reasons("with", of_pairs=True),
        "## Why a strategy or runtime has an exception\n",
        _reasons("in", of_pairs=False),
    ]
    return "\n".join(sections)


def _matrix(options: Iterable[str], columns: Mapping[str, Sequence[Place]]) -> str:
    rows = [
        [f"`{name}`", *(_cell(rules_in(name, places)) for places in columns.values())]
        for name in options
    ]
    return _table(["option", *columns], rows)


def _cell(rules: Sequence[Rule]) -> str:
    # A refused run never gets to a warning about the same values.
    refused = [rule.only for rule in rules if isinstance(rule, Refused)]
    shown = [rule for rule in rules if isinstance(rule, Refused) or rule.only not in refused]
    texts = [(f"{_values(rule.only)}: " if rule.only else "") + _result(rule) for rule in shown]
    return "; ".join(texts) or "yes"


def _result(rule: Rule) -> str:
    name = type(rule).__name__.lower()
    return f"**{name}**" if isinstance(rule, Refused) else name


def _reasons(title: str, *, of_pairs: bool) -> str:
    """Return a row for each rule, with all the options that share it."""
    shared: dict[Rule, list[str]] = {}
    for name, rules in TABLE.items():
        for rule in rules:
            if isinstance(rule.where, Option) == of_pairs:
                shared.setdefault(rule, []).append(_named(rule.only or Option(name)))
    rows = []
    for rule, names in shared.items():
        if isinstance(rule.where, Option):
            where, why = _named(rule.where), rule.why[0].upper() + rule.why[1:]
        else:
            where, why = ", ".join(place.value for place in rule.where), f"It {rule.why}"
            where += f"; not {rule.unless.value}" if rule.unless else ""
        rows.append([", ".join(names), where, _result(rule), why])
    return _table(["option", title, "result", "why, and what to do"], rows)


def _named(option: Option) -> str:
    owner, _, name = option.name.rpartition(" ")
    return f"{owner} `{name}` {_values(option)}".strip()


def _values(option: Option) -> str:
    if option.name == "algorithm" and option.values:
        names = (f'"{name}"' for name in ALGORITHMS if option.is_in({"algorithm": name}))
        return ", ".join(names) or option.values
    return option.values


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in (head, *rows)]
    lines.insert(1, "|---" * len(head) + "|\n")
    return "".join(lines)


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
