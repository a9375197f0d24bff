"""Infers the command lines of a project's server and client scripts, or asks the user for them.

``flwr-gossip convert`` writes them into the run config. A wrong command would train a node on the
wrong data without any error. So the commands come from the project's own files. Without such files,
an index (an input with the client's number) is inferred only if nothing else may select data.

These files are programs (shell scripts, batch files, a Compose file), documents or a Makefile; a
note names the line. If they show only one example or none, any other argument, environment
variable, ``input()`` or Hydra key that may select data prevents the inference. Numbered scripts,
such as ``client1.py`` and ``client2.py``, are one node each. If a subcommand or another input
decides whether a script starts the server or a client, each gets the value that leads to it.

``convert`` also asks if the sources disagree or are incomplete, or if several servers are equally
likely. A server in a shell script takes precedence over a server in a document. One of ``--server``
and ``--client`` settles the other if a shell script, a Compose file, a folder or a port links the
two scripts.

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
class _Documented:
    """The commands of the clients that a shell script or document starts together."""

    run: LaunchGroup
    commands: tuple[Command, ...]  # one for each client
    short: tuple[Command, ...]  # the same, as one command for all nodes if that is possible

    @property
    def location(self) -> str:
        return self.run.clients[0].location

    @property
    def meaning(self) -> tuple[object, ...]:
        return tuple(sorted((name, sorted(args)) for name, args in (c.meaning for c in self.short)))


def single_command(script: Script, launches: Sequence[Launch], flag: str) -> Decision:
    """Return the command of a script that is started once, and that ``flag`` would name.

    If ``launches`` show exactly one complete command, it is used; else the script's defaults are.
    """
    runner = "The server" if flag == "--server" else "Each node"
    parsed = [command_of(launch, script) for launch in launches]
    commands = [_without_blanks(c).completed() for c in parsed if c]
    different = list({c.meaning: c for c in reversed(commands)}.values())[::-1]
    default = Command(script).in_role(flag.removeprefix("--")).completed()
    if len(different) == 1 and not different[0].unknown:
        command = different[0]
        note = f"{runner} runs `{command}`, as in {_location(command)}. {flag} changes that."
        return Decision((command,), note if command.meaning != default.meaning else "")
    complete = [c for c in different if not c.unknown] or different
    listed = _listed([(as_flags(flag, [c]), _location(c)) for c in complete])
    if default.unknown:
        blanks = as_flags(flag, [default])
        question = f"The script needs {', '.join(default.unknown)}. Fill in {blanks}."
        return Decision((default,), question=question + (listed and f" The project shows:{listed}"))
    note = f"{runner} runs `{default}`, with its defaults."
    if listed:
        shown_at = ", ".join(map(_location, complete[:_MAX_SHOWN]))
        return Decision((default,), f"{note} {flag} gives it arguments, as in {shown_at}.")
    if launches:
        rejected = f"The script does not seem to take the arguments in {launches[0].location}."
        return Decision((default,), f"{note} {rejected} {flag} gives it others.")
    return Decision((default,))


def client_commands(
    family: Sequence[Path], runs: Sequence[LaunchGroup], read: Read, min_nodes: Count | None
) -> Decision:
    """Return the clients' commands.

    ``family`` has the one script that all nodes seem to run, or a script for each, or none if that
    is unclear. The strategy needs ``min_nodes`` nodes.
    """
    documented = list(filter(None, (_parse_run(run, read) for run in runs)))
    complete = [d for d in documented if _starts_several(d, family)]
    if complete:
        return _from_runs(complete, min_nodes)
    for group in documented:  # a program that numbers its clients in a way that cannot be followed
        first = group.commands[0]
        hidden = [index for index in _indices(first.script) if index.name in first.unknown]
        if group.run.is_program and hidden:
            # The other unknown values stay as blanks, since they may select the data.
            flags = as_flags("--client", [first.giving(hidden[0], node_number(0))])
            text = f"{group.location} does not show the values of {hidden[0].name}."
            return Decision(question=f"{text} {_HOW} For example: {flags}")
    examples = [command for group in documented for command in group.commands]
    if len(family) > 1:
        scripts = [read(path) for path in family]
        for group in documented:
            started = {command.script.path for command in group.commands}
            if len(started) > 1 and started < set(family):
                return _some_or_all(group, scripts)
        return _for_own_scripts(scripts, examples)
    if not family:
        return Decision()
    return _inferred(read(family[0]), [c for c in examples if c.script.path == family[0]])


def shown_count(command: str, runs: Sequence[LaunchGroup], read: Read) -> Count | None:
    """Return the number of clients in the first run that starts the script of a given command."""
    documented = filter(None, (_parse_run(run, read) for run in runs))
    fitting = [d for d in documented if d.commands[1:] and d.short[0].script.name in command]
    fitting.sort(key=lambda d: str(d.short[0]) != command)
    return _num_clients(fitting[0]) if fitting else None


def suggestion(script: Script) -> Command:
    """Return the likeliest command for all nodes, for the user to check."""
    return _draft(script, [], _indices(script)[:1], "{partition-id}")


def _parse_run(run: LaunchGroup, read: Read) -> _Documented | None:
    """Return the commands of a run, or None if it has none or the scripts no longer take them."""
    parsed = [command_of(launch, read(launch.script)) for launch in run.clients]
    commands = [c.completed() for c in parsed if c]
    if not commands or len(commands) < len(parsed):
        return None
    if not run.is_program:  # documents repeat their commands
        commands = list({c.meaning: c for c in commands}.values())
    single = for_all_nodes(commands)
    return _Documented(run, tuple(commands), (single,) if single else tuple(commands))


def _starts_several(group: _Documented, family: Sequence[Path]) -> bool:
    """Return False for a mere example of a client."""
    paths = {c.script.path for c in group.commands}
    if not group.run.is_program and paths < set(family):
        return False
    # Equal commands may still get their numbers through input().
    asks = any(inp.prefix == "<<< " for c in group.commands for inp in _indices(c.script))
    return len(group.commands) > 1 and not asks


def _from_runs(groups: Sequence[_Documented], min_nodes: Count | None) -> Decision:
    """Return the clients' commands if all groups agree and one is certain; else a question."""
    first = groups[0]
    doubts = [_doubt(g, min_nodes) for g in groups if g.meaning == first.meaning]
    doubt = "" if "" in doubts else doubts[0]
    if any(g.meaning != first.meaning for g in groups):
        doubt = "The project starts its clients in different ways."
    if doubt:
        listed = _listed([(as_flags("--client", g.short), g.location) for g in groups])
        return Decision(question=f"{doubt} {_HOW} The project shows:{listed}")
    first = groups[doubts.index("")]
    is_list = len(first.short) > 1
    text = " ; ".join(map(str, first.short))
    note = f"{'The nodes run' if is_list else 'Each node runs'} `{text}`, as in {first.location}."
    if len({c.meaning for c in first.commands}) == 1:
        note += " All get the same arguments."
    return Decision(first.short, f"{note} --client changes that.", count=_num_clients(first))


def _num_clients(group: _Documented) -> Count | None:
    stated = stated_count(group.commands[0])
    if group.run.is_open:
        return stated
    may_be_cut = not group.run.is_program and len(group.short) == 1  # with "and so on"
    if may_be_cut and stated and stated.number > len(group.commands):
        return stated
    return Count(len(group.commands), f"the clients in {group.location}", may_be_more=may_be_cut)


def _doubt(group: _Documented, min_nodes: Count | None) -> str:
    """Return why a run's commands may not be right for all nodes; "" if there is no doubt."""
    commands = group.commands
    unknown = dict.fromkeys(name for c in commands for name in c.unknown)
    if unknown:
        return f"{group.location} does not show the value of {', '.join(unknown)}."
    if not group.run.is_certain:
        return f"In {group.location}, conditions or mounted files decide what each client does."
    is_list = len(group.short) > 1
    if is_list and group.run.is_open:
        return f"{group.location} does not show how many clients it starts."
    if is_list and min_nodes and min_nodes.number > len(commands):
        return (
            f"{group.location} has {len(commands)} clients, "
            f"but {min_nodes.source} is {min_nodes.number}."
        )
    varying = _varying(commands)
    first = commands[0].script
    indices = [inp for inp in _indices(first) if inp not in varying]
    scripts = {c.script.name for c in commands}
    num_different = len({c.meaning for c in commands})
    if num_different == 1 and indices:
        return f"{group.location} gives all clients the same {indices[0].name}."
    if 1 < num_different < len(commands):
        return f"{group.location} starts some clients twice, as if for several runs."
    launches = {(launch.script, launch.directory) for launch in group.run.clients}
    is_hidden = len(launches) > len(scripts) or (num_different == 1 and first.may_read_more)
    if group.run.is_program and is_hidden:
        return f"In {group.location}, a client's folder or standard input may decide on its data."
    if group.run.is_program:
        return ""
    if len(scripts) > 1:
        is_family = len({re.sub(r"\d+|(?<=[_-])[A-Za-z]\b|[A-Z]\b", "", n) for n in scripts}) == 1
        is_sure = is_family and len(scripts) == len(commands)
    else:
        is_sure = any(_tells_apart(inp, commands) for inp in varying)
        is_sure &= all(inp.type not in ("bool", "float") for inp in varying)
        is_sure &= all(inp.purpose is not Purpose.SETTING or inp.key == "device" for inp in varying)
    if not is_sure:
        return f"The commands in {group.location} may be alternatives, not the clients of one run."
    if len(scripts) == 1 and any(_has_gaps(inp, commands) for inp in varying):
        return f"{group.location} may leave out some of the clients."
    stated = stated_count(commands[0])
    if is_list and len(scripts) == 1 and stated and stated.number > len(commands):
        return (
            f"{group.location} has {len(commands)} clients, but {stated.source} is {stated.number}."
        )
    return ""


def _varying(commands: Sequence[Command]) -> list[Input]:
    inputs = dict.fromkeys(argument.input for c in commands for argument in c.arguments)
    varying = []
    for inp in inputs:
        values = {tuple(str(a) for a in c.arguments if a.input == inp) for c in commands}
        if len(values) > 1 and inp.purpose is not Purpose.ADDRESS:
            varying.append(inp)
    return varying


def _tells_apart(inp: Input, commands: Sequence[Command]) -> bool:
    """Return True if an input's values seem to identify different sites."""
    values = [command.value(inp) for command in commands]
    if (
        None in values
        or len(set(values)) < len(values)
        or inp.purpose in (Purpose.COUNT, Purpose.SETTING)
    ):
        return False
    if inp.purpose is Purpose.INDEX or all(_DATA_FILE.fullmatch(str(value)) for value in values):
        return True
    alone = for_all_nodes([Command(c.script).giving(inp, str(c.value(inp))) for c in commands])
    return bool(alone and re.search(r"\{partition-id(\+1)?\}", str(alone)))


def _has_gaps(inp: Input, commands: Sequence[Command]) -> bool:
    """Return True for an index such as 0, 1 and 9, or one that starts late."""
    endings = [re.search(r"\d{1,9}$", command.value(inp) or "") for command in commands]
    numbers = sorted(int(match[0]) for match in endings if match)
    is_complete = numbers in (list(range(len(numbers))), list(range(1, len(numbers) + 1)))
    return inp.purpose is Purpose.INDEX and not is_complete


def stated_count(command: Command) -> Count | None:
    """Return the number of clients that an option of a script says there are."""
    inputs = sorted(command.inputs, key=lambda inp: command.value(inp) is None)
    for inp in inputs:
        value = str(command.value(inp) or inp.default)
        is_total = inp.purpose is Purpose.COUNT and not _SOME_CLIENTS.search(
            f"{inp.key} {inp.help}"
        )
        if is_total and value.isdecimal() and int(value) > 1:
            return Count(int(value), f"{inp.name} of {command.script.name}")
    for inp in _indices(command.script):
        if inp.choices:
            return Count(len(inp.choices), f"the choices of {inp.name} in {command.script.name}")
    return None


def _some_or_all(group: _Documented, scripts: Sequence[Script]) -> Decision:
    """Return the question for a document that starts several numbered scripts, but not all."""
    started = {c.script.path: c for c in group.commands}
    everyone = [started.get(s.path) or Command(s).completed() for s in scripts]
    left_out = ", ".join(s.name for s in scripts if s.path not in started)
    candidates = [
        (as_flags("--client", group.commands), f"as in {group.location}"),
        (as_flags("--client", everyone), "if each script is a site"),
    ]
    text = f"{group.location} does not start {left_out}. Give --client once for each node:"
    return Decision(question=text + _listed(candidates))


def _for_own_scripts(scripts: Sequence[Script], examples: Sequence[Command]) -> Decision:
    """Return the commands if each node has a script of its own."""
    commands = []
    doubt = ""
    for script in scripts:
        variants = {c.meaning: c for c in examples if c.script is script}
        commands.append(next(iter(variants.values()), Command(script)).completed())
        if len(variants) > 1:
            doubt = f"The project starts {script.name} in different ways."
    if len({bool(c.meaning[1]) for c in commands}) > 1:
        doubt = "The project shows arguments for only some of these scripts."
    identities = [
        (inp.name, command.value(inp) or inp.default)
        for command in commands
        for inp in _indices(command.script)[:1]
        if command.value(inp) or inp.default is not None
    ]
    if len(set(map(str, identities))) < len(identities):
        doubt = f"These scripts would get the same {identities[0][0]}."
    unknown = dict.fromkeys(name for c in commands for name in c.unknown)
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
    extra = [a.input for c in examples for a in c.arguments if a.input not in script.inputs]
    rivals = [
        inp for inp in dict.fromkeys([*script.inputs, *extra]) if inp.purpose is Purpose.OTHER
    ]
    # Unless the code really uses an index, a seed or a switch may choose the node's sample.
    if not indices or script.only_logs(indices[0]):
        rivals += [inp for inp in script.inputs if inp.purpose is Purpose.UNLIKELY]
    if rivals or indices[1:] or script.may_read_more:
        return Decision(question=_question(script, examples, indices, rivals))
    values, reason = _values(indices[0], script, examples) if indices else ([""], "")
    commands = [_draft(script, examples, indices, value) for value in values]
    if not values:
        index = indices[0]
        options = [_draft(script, examples, indices, node_number(first)) for first in (0, 1)]
        options.append(_draft(script, examples, indices, UNKNOWN))
        remarks = ("", "", "once for each node")
        flags = [as_flags("--client", [option]) for option in options]
        listed = _listed(list(zip(flags, remarks, strict=True)))
        hint = _examples(examples)
        return Decision(question=f"The values of {index.name} are unclear. {_HOW}{listed}{hint}")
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
    values_shown = {c.value(indices[0]) for c in examples} - {None}
    several = Count(len(values_shown), f"the examples of {script.name}", may_be_more=True)
    count = stated_count(commands[0]) or (several if several.number > 1 else None)
    return Decision(tuple(commands), note, count=count)


def _indices(script: Script) -> list[Input]:
    return [inp for inp in script.inputs if inp.purpose is Purpose.INDEX]


def _draft(
    script: Script, examples: Sequence[Command], indices: Sequence[Input], value: str
) -> Command:
    """Return a command with a value for ``indices``, and what the examples agree on otherwise."""
    drafts = []
    for example in [*examples, Command(script)]:
        draft = _without_blanks(example).in_role("client")
        for inp in indices:
            draft = draft.giving(inp, value)
        draft = draft.completed()
        for argument in draft.arguments:
            if argument.is_unknown and argument.input.purpose is Purpose.COUNT:
                draft = draft.giving(argument.input, "{num-partitions}")
        drafts.append(draft)
    agree = len({d.meaning for d in drafts[:-1]}) == 1
    return drafts[0] if agree else drafts[-1]


def _without_blanks(command: Command) -> Command:
    """Drop the options whose values are unknown, so that their defaults apply."""
    retained = [arg for arg in command.arguments if not arg.is_unknown or not arg.input.prefix]
    return replace(command, arguments=tuple(retained))


def _question(
    script: Script, examples: Sequence[Command], indices: Sequence[Input], rivals: Sequence[Input]
) -> str:
    """Return the request for the clients' commands, with the candidates."""
    inputs = [*indices, *rivals]
    names = ", ".join(inp.name for inp in inputs[:12]) + (", ..." if inputs[12:] else "")
    text = f"A node's data may depend on {names or 'arguments'}"
    if script.may_read_more:
        text += " and on others" if names else ""
        text += " that convert cannot read"
    candidates = []
    for inp in inputs[:_MAX_SHOWN]:
        is_index = inp.purpose is Purpose.INDEX
        values = _values(inp, script, examples)[0] if is_index else []
        if is_index and not values:
            for first in (0, 1):
                flags = as_flags("--client", [_draft(script, examples, [inp], node_number(first))])
                candidates.append((flags, f"if {inp.name} selects it, and counts from {first}"))
        if not is_index and (not indices or inp.is_required):
            is_number = inp.type == "int" and not inp.choices
            values = [node_number(0)] if is_number else [str(c) for c in inp.choices[:20]]
            values = values or [UNKNOWN]
        if values:
            drafts = [_draft(script, examples, [inp], value) for value in values]
            candidates.append((as_flags("--client", drafts), f"if {inp.name} selects it"))
    same = _draft(script, examples, [], "")
    if not same.unknown and not any(same.value(inp) for inp in indices):
        candidates.append((as_flags("--client", [f"python {same}"]), "if all run the same command"))
    return (
        f"{text}, and the project does not show the commands of all clients. {_HOW} Candidates:"
        f"{_listed(candidates, _MAX_SHOWN + 1)}{_examples(examples)}"
    )


def _examples(examples: Sequence[Command]) -> str:
    listed = _listed([(str(c), _location(c)) for c in examples])
    return listed and f"\nThe project shows:{listed}"


def _listed(entries: Sequence[tuple[str, str]], limit: int = _MAX_SHOWN) -> str:
    """Return different commands with their remarks, each on a new line."""
    remarks: dict[str, str] = {}
    for text, remark in entries:
        remarks.setdefault(text, remark)
    lines = [f"\n  {text}{remark and f'  # {remark}'}" for text, remark in remarks.items()]
    more = f"\n  and {len(lines) - limit} more" if lines[limit:] else ""
    return "".join(lines[:limit]) + more


def _location(command: Command) -> str:
    return command.launch.location if command.launch else ""


def _values(inp: Input, script: Script, examples: Sequence[Command]) -> tuple[list[str], str]:
    """Return the values of an index for the nodes and the reason for them, or no values."""
    if inp.choices:
        commands = [Command(script).giving(inp, str(choice)) for choice in inp.choices]
        single = for_all_nodes(commands)
        values = [str(command.value(inp)) for command in ([single] if single else commands)]
        return values, "with one node for each of its choices"
    documented = [command.value(inp) for command in examples]
    samples = [value for value in documented if value and UNKNOWN not in value]
    samples += [] if inp.default is None else [str(inp.default)]
    parts = [
        re.fullmatch(r"([A-Za-z_-]*)(0|[1-9]\d*)", value) for value in samples if value != "-1"
    ]
    prefixes = {match[1] if match else None for match in parts}
    if None in prefixes or len(prefixes) > 1 or (inp.key.endswith("name") and not prefixes):
        return [], ""
    prefix = "".join(filter(None, prefixes))
    evidence = list(_first_numbers(inp, script))
    lowest = min((int(match[2]) for match in parts if match), default=None)
    if lowest == 0 and (not evidence or f"{prefix}0" in documented):
        evidence.append((0, f"{prefix}0 is its default or an example"))
    elif lowest == 1 and prefix:
        evidence.append((1, f"{prefix}1 is its default or an example"))
    elif lowest == 1 and {"1", "2"} <= set(documented):
        evidence.append((1, "the examples do"))
    elif lowest is None and not evidence and _is_number(inp, examples):
        evidence.append((0, "nothing says otherwise"))
    if len({first for first, _ in evidence}) != 1:
        return [], ""
    first, why = evidence[0]
    return [prefix + node_number(first)], f"and it counts from {first}, since {why}"


def _is_number(inp: Input, examples: Sequence[Command]) -> bool:
    """Return False if an index may be a name, or if a shell script types in its own values."""
    if inp.prefix == "<<< " and examples[1:]:
        return False
    return inp.type == "int" or bool(re.search(r"(id|idx|index|num|number|rank|shard)$", inp.key))


def _first_numbers(inp: Input, script: Script) -> Iterator[tuple[int, str]]:
    """Yield the number of the first client, for each piece of evidence in the code."""
    code = script.text
    variable = re.escape(inp.variable or inp.key)
    name = rf"\b(?:{variable}|(?:client|partition|node)_?(?:id|idx|index|num|number)|cid)\b"
    if re.search(rf"(?i){name}\)? *- *1\b", code):
        yield 1, "the code subtracts 1"
        return  # the other signs may be about the difference
    described = re.search(r"\b([01]) *(-|to|\.\.|,|or|~|/)", inp.help)
    if described:
        yield int(described[1]), "its help says so"
    for stem in set(re.findall(rf"(?i)[\"'/]([\w.-]+)\{{(?:\w+\.)?{name}\}}", code)):
        paths = script.path.parent.rglob(f"{stem}[01]*")
        rests = [path.name.removeprefix(stem) for path in paths]
        numbers = [int(rest[0]) for rest in rests if not rest[1:2].isdigit()]
        if numbers:
            yield min(numbers), "the names of the files do"
    compared = {int(digit) for digit in re.findall(rf"(?i){name} *== *[\"']?(\d)\b", code)}
    if len(compared) > 1 and min(compared) < 2:
        yield min(compared), "the code compares it with that"
    if re.search(rf"load_partition\((partition_id=)?(\w+\.)?{name}", code):
        yield 0, "load_partition does"
