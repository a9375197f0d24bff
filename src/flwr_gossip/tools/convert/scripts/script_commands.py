"""Decides with which commands a project's server and clients are started, or asks for them.

A wrong command would train a node on the wrong data without any error. So the commands come from
the project's own files. Without those, an index is inferred only if nothing else may select data.

Those files are shell scripts, documents, a Makefile, batch files or a Compose file; a note names
the line. If they show only one example or none, any other argument, environment variable,
``input()`` or Hydra key that may select data prevents the inference. Numbered scripts, such as
``client1.py`` and ``client2.py``, are one node each. If a subcommand or another input decides
whether a script starts the server or a client, each gets the value that leads to it.

It also asks if the sources disagree or are incomplete, or if several servers are equally likely.
The server of a shell script goes before that of a document. One of ``--server`` and ``--client``
settles the other if a shell script, a Compose file, a folder or a port links the two scripts.

Backslashes in a path are kept, although Linux and macOS read them in ``pyproject.toml`` as a shell
does. ``working-dir`` is set to the folder from which the shell scripts or documents start the
scripts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from flwr_gossip.tools.convert.node_count import Count

from .commands import Command, as_flags, command_of, for_all_nodes, node_number
from .launches import Launch, LaunchGroup
from .script_arguments import Input, Purpose, Script
from .shell import UNKNOWN

_HOW = (
    "Give --client once for each node, or once with {partition-id} for a node's number from 0 "
    "({partition-id+1} counts from 1)."
)
_DATA_FILE = re.compile(r".*\.(csv|tsv|txt|np[yz]|parquet|pkl|pt|h5|xlsx?|jsonl|mat|db)")
_SOME_CLIENTS = re.compile(r"(?i)round|sampled|select|\bmin|malicious|attack|byzantine")
_MAX_SHOWN = 4

Read = Callable[[Path], Script]


@dataclass(frozen=True)
class Decision:
    """Commands with a note on where they come from, or else a question for the user."""

    commands: tuple[Command, ...] = ()
    note: str = ""
    question: str = ""
    count: Count | None = None  # of the clients, if their commands show it
    text: str = ""  # the user's own words for the commands

    @property
    def joined(self) -> str:
        """The commands as a value of the run config."""
        return self.text or " ; ".join(map(str, self.commands))


@dataclass(frozen=True)
class _Shown:
    """The clients' commands in one run of the project's files."""

    run: LaunchGroup
    commands: tuple[Command, ...]  # one for each client
    short: tuple[Command, ...]  # the same, as one command for all nodes if that is possible

    @property
    def place(self) -> str:
        return self.run.clients[0].place

    @property
    def meaning(self) -> tuple[object, ...]:
        return tuple(
            sorted((name, sorted(given)) for name, given in (c.meaning for c in self.short))
        )


def single_command(script: Script, launches: Sequence[Launch], flag: str) -> Decision:
    """Return the command of a script that is started once, and that ``flag`` would name.

    It is the only one that ``launches`` show, or else the plain one.
    """
    runner = "The server" if flag == "--server" else "Each node"
    found = [command_of(one, script) for one in launches]
    shown = [_without_blanks(one).completed() for one in found if one]
    different = list({one.meaning: one for one in reversed(shown)}.values())[::-1]
    plain = Command(script).in_role(flag.removeprefix("--")).completed()
    if len(different) == 1 and not different[0].unknown:
        command = different[0]
        note = f"{runner} runs `{command}`, as in {_place(command)}. {flag} changes that."
        return Decision((command,), note if command.meaning != plain.meaning else "")
    complete = [one for one in different if not one.unknown] or different
    listed = _listed([(as_flags(flag, [one]), _place(one)) for one in complete])
    if plain.unknown:
        blanks = as_flags(flag, [plain])
        question = f"The script needs {', '.join(plain.unknown)}. Fill in {blanks}."
        return Decision((plain,), question=question + (listed and f" The project shows:{listed}"))
    note = f"{runner} runs `{plain}`, with its defaults."
    if listed:
        shown_at = ", ".join(map(_place, complete[:_MAX_SHOWN]))
        return Decision((plain,), f"{note} {flag} gives it arguments, as in {shown_at}.")
    if launches:
        rejected = f"The script does not seem to take the arguments in {launches[0].place}."
        return Decision((plain,), f"{note} {rejected} {flag} gives it others.")
    return Decision((plain,))


def client_commands(
    family: Sequence[Path], runs: Sequence[LaunchGroup], read: Read, least: Count | None
) -> Decision:
    """Return the clients' commands.

    ``family`` has the one script that all nodes seem to run, or a script for each, or none if that
    is unclear. The strategy needs ``least`` nodes.
    """
    shown = list(filter(None, (_shown(run, read) for run in runs)))
    whole = [one for one in shown if _starts_several(one, family)]
    if whole:
        return _from_runs(whole, least)
    for one in shown:  # a program that numbers its clients in a way that cannot be followed
        first = one.commands[0]
        hidden = [index for index in _indices(first.script) if index.name in first.unknown]
        if one.run.is_program and hidden:
            # The other unknown values stay as blanks, since they may select the data.
            flags = as_flags("--client", [first.giving(hidden[0], node_number(0))])
            text = f"{one.place} does not show the values of {hidden[0].name}."
            return Decision(question=f"{text} {_HOW} For example: {flags}")
    examples = [command for one in shown for command in one.commands]
    if len(family) > 1:
        scripts = [read(path) for path in family]
        for one in shown:
            started = {command.script.path for command in one.commands}
            if len(started) > 1 and started < set(family):
                return _some_or_all(one, scripts)
        return _for_own_scripts(scripts, examples)
    if not family:
        return Decision()
    return _inferred(read(family[0]), [one for one in examples if one.script.path == family[0]])


def shown_count(command: str, runs: Sequence[LaunchGroup], read: Read) -> Count | None:
    """Return the number of clients in the first run that starts the script of a given command."""
    shown = filter(None, (_shown(run, read) for run in runs))
    fitting = [one for one in shown if one.commands[1:] and one.short[0].script.name in command]
    fitting.sort(key=lambda one: str(one.short[0]) != command)
    return _num_clients(fitting[0]) if fitting else None


def suggestion(script: Script) -> Command:
    """Return the likeliest command for all nodes, for the user to check."""
    return _draft(script, [], _indices(script)[:1], "{partition-id}")


def _shown(run: LaunchGroup, read: Read) -> _Shown | None:
    """Return the commands of a run, or None if it has none or the scripts no longer take them."""
    found = [command_of(one, read(one.script)) for one in run.clients]
    commands = [one.completed() for one in found if one]
    if not commands or len(commands) < len(found):
        return None
    if not run.is_program:  # documents repeat their commands
        commands = list({one.meaning: one for one in commands}.values())
    single = for_all_nodes(commands)
    return _Shown(run, tuple(commands), (single,) if single else tuple(commands))


def _starts_several(shown: _Shown, family: Sequence[Path]) -> bool:
    """Return False for a mere example of a client."""
    paths = {one.script.path for one in shown.commands}
    if not shown.run.is_program and paths < set(family):
        return False
    # Equal commands may still get their numbers through input().
    asks = any(one.prefix == "<<< " for c in shown.commands for one in _indices(c.script))
    return len(shown.commands) > 1 and not asks


def _from_runs(whole: Sequence[_Shown], least: Count | None) -> Decision:
    first = whole[0]
    doubts = [_doubt(one, least) for one in whole if one.meaning == first.meaning]
    doubt = "" if "" in doubts else doubts[0]
    if any(one.meaning != first.meaning for one in whole):
        doubt = "The project starts its clients in different ways."
    if doubt:
        listed = _listed([(as_flags("--client", one.short), one.place) for one in whole])
        return Decision(question=f"{doubt} {_HOW} The project shows:{listed}")
    first = whole[doubts.index("")]
    is_list = len(first.short) > 1
    text = " ; ".join(map(str, first.short))
    note = f"{'The nodes run' if is_list else 'Each node runs'} `{text}`, as in {first.place}."
    if len({one.meaning for one in first.commands}) == 1:
        note += " All get the same arguments."
    return Decision(first.short, f"{note} --client changes that.", count=_num_clients(first))


def _num_clients(shown: _Shown) -> Count | None:
    stated = stated_count(shown.commands[0])
    if shown.run.is_open:
        return stated
    may_be_cut = not shown.run.is_program and len(shown.short) == 1  # with "and so on"
    if may_be_cut and stated and stated.number > len(shown.commands):
        return stated
    return Count(len(shown.commands), f"the clients in {shown.place}", may_be_more=may_be_cut)


def _doubt(shown: _Shown, least: Count | None) -> str:
    """Return why the commands of a run may not be those of all nodes; "" if they are."""
    commands = shown.commands
    unknown = dict.fromkeys(name for one in commands for name in one.unknown)
    if unknown:
        return f"{shown.place} does not show the value of {', '.join(unknown)}."
    if not shown.run.is_certain:
        return f"In {shown.place}, conditions or mounted files decide what each client does."
    is_list = len(shown.short) > 1
    if is_list and shown.run.is_open:
        return f"{shown.place} does not show how many clients it starts."
    if is_list and least and least.number > len(commands):
        return f"{shown.place} has {len(commands)} clients, but {least.source} is {least.number}."
    varying = _varying(commands)
    first = commands[0].script
    indices = [one for one in _indices(first) if one not in varying]
    scripts = {one.script.name for one in commands}
    num_different = len({one.meaning for one in commands})
    if num_different == 1 and indices:
        return f"{shown.place} gives all clients the same {indices[0].name}."
    if 1 < num_different < len(commands):
        return f"{shown.place} starts some clients twice, as if for several runs."
    places = {(one.script, one.directory) for one in shown.run.clients}
    is_hidden = len(places) > len(scripts) or (num_different == 1 and first.may_read_more)
    if shown.run.is_program and is_hidden:
        return f"In {shown.place}, a client's folder or standard input may decide on its data."
    if shown.run.is_program:
        return ""
    if len(scripts) > 1:
        is_family = len({re.sub(r"\d+|(?<=[_-])[A-Za-z]\b|[A-Z]\b", "", n) for n in scripts}) == 1
        is_sure = is_family and len(scripts) == len(commands)
    else:
        is_sure = any(_tells_apart(one, commands) for one in varying)
        is_sure &= all(one.type not in ("bool", "float") for one in varying)
        is_sure &= all(one.purpose is not Purpose.SETTING or one.key == "device" for one in varying)
    if not is_sure:
        return f"The commands in {shown.place} may be alternatives, not the clients of one run."
    if len(scripts) == 1 and any(_has_gaps(one, commands) for one in varying):
        return f"{shown.place} may leave out some of the clients."
    stated = stated_count(commands[0])
    if is_list and len(scripts) == 1 and stated and stated.number > len(commands):
        return f"{shown.place} has {len(commands)} clients, but {stated.source} is {stated.number}."
    return ""


def _varying(commands: Sequence[Command]) -> list[Input]:
    inputs = dict.fromkeys(argument.input for one in commands for argument in one.arguments)
    varying = []
    for one in inputs:
        given = {tuple(str(a) for a in c.arguments if a.input == one) for c in commands}
        if len(given) > 1 and one.purpose is not Purpose.ADDRESS:
            varying.append(one)
    return varying


def _tells_apart(one: Input, commands: Sequence[Command]) -> bool:
    """Return True if an input's values look like those of different sites."""
    values = [command.value(one) for command in commands]
    if (
        None in values
        or len(set(values)) < len(values)
        or one.purpose in (Purpose.COUNT, Purpose.SETTING)
    ):
        return False
    if one.purpose is Purpose.INDEX or all(_DATA_FILE.fullmatch(str(value)) for value in values):
        return True
    alone = for_all_nodes([Command(c.script).giving(one, str(c.value(one))) for c in commands])
    return bool(alone and re.search(r"\{partition-id(\+1)?\}", str(alone)))


def _has_gaps(one: Input, commands: Sequence[Command]) -> bool:
    """Return True for an index such as 0, 1 and 9, or one that starts late."""
    endings = [re.search(r"\d{1,9}$", command.value(one) or "") for command in commands]
    numbers = sorted(int(found[0]) for found in endings if found)
    is_complete = numbers in (list(range(len(numbers))), list(range(1, len(numbers) + 1)))
    return one.purpose is Purpose.INDEX and not is_complete


def stated_count(command: Command) -> Count | None:
    """Return the number of clients that an option of a script says there are."""
    inputs = sorted(command.inputs, key=lambda one: command.value(one) is None)
    for one in inputs:
        value = str(command.value(one) or one.default)
        is_total = one.purpose is Purpose.COUNT and not _SOME_CLIENTS.search(
            f"{one.key} {one.help}"
        )
        if is_total and value.isdecimal() and int(value) > 1:
            return Count(int(value), f"{one.name} of {command.script.name}")
    for one in _indices(command.script):
        if one.choices:
            return Count(len(one.choices), f"the choices of {one.name} in {command.script.name}")
    return None


def _some_or_all(shown: _Shown, scripts: Sequence[Script]) -> Decision:
    """Return the question for a document that starts several numbered scripts, but not all."""
    started = {one.script.path: one for one in shown.commands}
    everyone = [started.get(one.path) or Command(one).completed() for one in scripts]
    left_out = ", ".join(one.name for one in scripts if one.path not in started)
    candidates = [
        (as_flags("--client", shown.commands), f"as in {shown.place}"),
        (as_flags("--client", everyone), "if each script is a site"),
    ]
    text = f"{shown.place} does not start {left_out}. Give --client once for each node:"
    return Decision(question=text + _listed(candidates))


def _for_own_scripts(scripts: Sequence[Script], examples: Sequence[Command]) -> Decision:
    """Return the commands if each node has a script of its own."""
    commands = []
    doubt = ""
    for script in scripts:
        own = {one.meaning: one for one in examples if one.script is script}
        commands.append(next(iter(own.values()), Command(script)).completed())
        if len(own) > 1:
            doubt = f"The project starts {script.name} in different ways."
    if len({bool(one.meaning[1]) for one in commands}) > 1:
        doubt = "The project shows arguments for only some of these scripts."
    identities = [
        (one.name, command.value(one) or one.default)
        for command in commands
        for one in _indices(command.script)[:1]
        if command.value(one) or one.default is not None
    ]
    if len(set(map(str, identities))) < len(identities):
        doubt = f"These scripts would get the same {identities[0][0]}."
    unknown = dict.fromkeys(name for one in commands for name in one.unknown)
    if unknown:
        doubt = f"The scripts need {', '.join(unknown)}."
    if doubt:
        flags = as_flags("--client", commands)
        return Decision(question=f"{doubt} Correct and give these flags:\n  {flags}")
    text = " ; ".join(map(str, commands))
    note = f"Each numbered script is taken for one node: `{text}`. --client changes that."
    return Decision(tuple(commands), note, count=Count(len(commands), "one for each script"))


def _inferred(script: Script, examples: Sequence[Command]) -> Decision:
    """Return the command for all nodes, if the script leaves no doubt about it."""
    client = Command(script).in_role("client")
    if client.role:
        script = replace(script, inputs=tuple(client.inputs))
    indices = _indices(script)
    extra = [a.input for one in examples for a in one.arguments if a.input not in script.inputs]
    rivals = [
        one for one in dict.fromkeys([*script.inputs, *extra]) if one.purpose is Purpose.OTHER
    ]
    if not indices or script.only_logs(
        indices[0]
    ):  # then a seed or a switch may choose the node's sample
        rivals += [one for one in script.inputs if one.purpose is Purpose.UNLIKELY]
    if rivals or indices[1:] or script.may_read_more:
        return Decision(question=_question(script, examples, indices, rivals))
    values, reason = _values(indices[0], script, examples) if indices else ([""], "")
    commands = [_draft(script, examples, indices, value) for value in values]
    if not values:
        index = indices[0]
        options = [_draft(script, examples, indices, node_number(first)) for first in (0, 1)]
        options.append(_draft(script, examples, indices, UNKNOWN))
        remarks = ("", "", "once for each node")
        flags = [as_flags("--client", [one]) for one in options]
        listed = _listed(list(zip(flags, remarks, strict=True)))
        shown = _examples(examples)
        return Decision(question=f"The values of {index.name} are unclear. {_HOW}{listed}{shown}")
    if commands[0].unknown:
        needs = ", ".join(commands[0].unknown)
        blanks = as_flags("--client", commands)
        return Decision(question=f"The script needs {needs}. Fill in {blanks}. {_HOW}")
    if not indices:
        note = (
            f"Each node runs `{commands[0]}`. No input seems to select data, so all nodes train on "
            "the same data, unless the script draws it at random or each machine has its own files."
        )
        return Decision(tuple(commands), note, count=stated_count(commands[0]))
    text = " ; ".join(map(str, commands))
    note = (
        f"{'The nodes run' if commands[1:] else 'Each node runs'} `{text}`. This is inferred: "
        f"{indices[0].name} is the only input that may select data, {reason}. "
        "--client changes that."
    )
    if script.only_logs(indices[0]):
        note += " The code only prints it, so all nodes may train on the same data."
    values_shown = {one.value(indices[0]) for one in examples} - {None}
    several = Count(len(values_shown), f"the examples of {script.name}", may_be_more=True)
    count = stated_count(commands[0]) or (several if several.number > 1 else None)
    return Decision(tuple(commands), note, count=count)


def _indices(script: Script) -> list[Input]:
    return [one for one in script.inputs if one.purpose is Purpose.INDEX]


def _draft(
    script: Script, examples: Sequence[Command], indices: Sequence[Input], value: str
) -> Command:
    """Return a command with a value for ``indices``, and what the examples agree on otherwise."""
    drafts = []
    for example in [*examples, Command(script)]:
        draft = _without_blanks(example).in_role("client")
        for one in indices:
            draft = draft.giving(one, value)
        draft = draft.completed()
        for argument in draft.arguments:
            if argument.is_unknown and argument.input.purpose is Purpose.COUNT:
                draft = draft.giving(argument.input, "{num-partitions}")
        drafts.append(draft)
    agree = len({one.meaning for one in drafts[:-1]}) == 1
    return drafts[0] if agree else drafts[-1]


def _without_blanks(command: Command) -> Command:
    """Leave the options that a document only names at their defaults."""
    kept = [one for one in command.arguments if not one.is_unknown or not one.input.prefix]
    return replace(command, arguments=tuple(kept))


def _question(
    script: Script, examples: Sequence[Command], indices: Sequence[Input], rivals: Sequence[Input]
) -> str:
    """Return the request for the clients' commands, with the candidates."""
    inputs = [*indices, *rivals]
    names = ", ".join(one.name for one in inputs[:12]) + (", ..." if inputs[12:] else "")
    text = f"A node's data may depend on {names or 'arguments'}"
    if script.may_read_more:
        text += " and on others" if names else ""
        text += " that convert cannot read"
    candidates = []
    for one in inputs[:_MAX_SHOWN]:
        is_index = one.purpose is Purpose.INDEX
        values = _values(one, script, examples)[0] if is_index else []
        if is_index and not values:
            for first in (0, 1):
                flags = as_flags("--client", [_draft(script, examples, [one], node_number(first))])
                candidates.append((flags, f"if {one.name} selects it, and counts from {first}"))
        if not is_index and (not indices or one.is_required):
            is_number = one.type == "int" and not one.choices
            values = [node_number(0)] if is_number else [str(c) for c in one.choices[:20]]
            values = values or [UNKNOWN]
        if values:
            drafts = [_draft(script, examples, [one], value) for value in values]
            candidates.append((as_flags("--client", drafts), f"if {one.name} selects it"))
    same = _draft(script, examples, [], "")
    if not same.unknown and not any(same.value(one) for one in indices):
        candidates.append((as_flags("--client", [f"python {same}"]), "if all run the same command"))
    return (
        f"{text}, and the project does not show the commands of all clients. {_HOW} Candidates:"
        f"{_listed(candidates, _MAX_SHOWN + 1)}{_examples(examples)}"
    )


def _examples(examples: Sequence[Command]) -> str:
    listed = _listed([(str(one), _place(one)) for one in examples])
    return listed and f"\nThe project shows:{listed}"


def _listed(entries: Sequence[tuple[str, str]], limit: int = _MAX_SHOWN) -> str:
    """Return different commands with their remarks, each on a new line."""
    remarks: dict[str, str] = {}
    for text, remark in entries:
        remarks.setdefault(text, remark)
    lines = [f"\n  {text}{remark and f'  # {remark}'}" for text, remark in remarks.items()]
    more = f"\n  and {len(lines) - limit} more" if lines[limit:] else ""
    return "".join(lines[:limit]) + more


def _place(command: Command) -> str:
    return command.launch.place if command.launch else ""


def _values(one: Input, script: Script, examples: Sequence[Command]) -> tuple[list[str], str]:
    """Return the values of an index for the nodes and the reason for them, or no values."""
    if one.choices:
        commands = [Command(script).giving(one, str(choice)) for choice in one.choices]
        single = for_all_nodes(commands)
        values = [str(command.value(one)) for command in ([single] if single else commands)]
        return values, "with one node for each of its choices"
    shown = [command.value(one) for command in examples]
    samples = [value for value in shown if value and UNKNOWN not in value]
    samples += [] if one.default is None else [str(one.default)]
    parts = [
        re.fullmatch(r"([A-Za-z_-]*)(0|[1-9]\d*)", value) for value in samples if value != "-1"
    ]
    prefixes = {found[1] if found else None for found in parts}
    if None in prefixes or len(prefixes) > 1 or (one.key.endswith("name") and not prefixes):
        return [], ""
    prefix = "".join(filter(None, prefixes))
    evidence = list(_first_numbers(one, script))
    lowest = min((int(found[2]) for found in parts if found), default=None)
    if lowest == 0 and (not evidence or f"{prefix}0" in shown):
        evidence.append((0, f"{prefix}0 is its default or an example"))
    elif lowest == 1 and prefix:
        evidence.append((1, f"{prefix}1 is its default or an example"))
    elif lowest == 1 and {"1", "2"} <= set(shown):
        evidence.append((1, "the examples do"))
    elif lowest is None and not evidence and _is_number(one, examples):
        evidence.append((0, "nothing says otherwise"))
    if len({first for first, _ in evidence}) != 1:
        return [], ""
    first, why = evidence[0]
    return [prefix + node_number(first)], f"and it counts from {first}, since {why}"


def _is_number(one: Input, examples: Sequence[Command]) -> bool:
    """Return False if an index may be a name, or if a shell script types in its own values."""
    if one.prefix == "<<< " and examples[1:]:
        return False
    return one.type == "int" or bool(re.search(r"(id|idx|index|num|number|rank|shard)$", one.key))


def _first_numbers(one: Input, script: Script) -> Iterator[tuple[int, str]]:
    """Yield the number of the first client, for each piece of evidence in the code."""
    code = script.text
    own = re.escape(one.variable or one.key)
    name = rf"\b(?:{own}|(?:client|partition|node)_?(?:id|idx|index|num|number)|cid)\b"
    if re.search(rf"(?i){name}\)? *- *1\b", code):
        yield 1, "the code subtracts 1"
        return  # the other signs may be about the difference
    described = re.search(r"\b([01]) *(-|to|\.\.|,|or|~|/)", one.help)
    if described:
        yield int(described[1]), "its help says so"
    for stem in set(re.findall(rf"(?i)[\"'/]([\w.-]+)\{{(?:\w+\.)?{name}\}}", code)):
        paths = script.path.parent.rglob(f"{stem}[01]*")
        rests = [path.name.removeprefix(stem) for path in paths]
        numbers = [int(rest[0]) for rest in rests if not rest[1:2].isdigit()]
        if numbers:
            yield min(numbers), "the names of the files do"
    compared = {int(found) for found in re.findall(rf"(?i){name} *== *[\"']?(\d)\b", code)}
    if len(compared) > 1 and min(compared) < 2:
        yield min(compared), "the code compares it with that"
    if re.search(rf"load_partition\((partition_id=)?(\w+\.)?{name}", code):
        yield 0, "load_partition does"
