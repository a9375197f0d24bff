"""Outages in a real deployment: what each one costs a run that nobody looks after.

The deployment is that of ``examples/multi_machine``, in network namespaces: a SuperLink behind
nginx, a relay, one open site, two behind NAT and one behind a proxy. With ``--ports open``, all
sites have a port, and there is no relay. With ``--direct``, only the site behind the proxy needs
the relay for its models. Services restart as their systemd units say.
``flwr-gossip run`` starts each run once, with the default options. The sites are unequal, and keep
an Adam and a layer of their own. They train with ``serverless(FedAvg())`` and an ``evaluate_fn``,
or with Gossip on "one-peer-exponential", and write each training into a ledger.

Each event gets a run of its own, which is then recomputed in numpy. It passes if:

- it ends by itself with the model of the unbroken run. If the event hits a site or a half, that one
  may miss rounds, and the model is the reference's without the rounds that the result names.
  Such an event may also cost all sites the one masked sum that it interrupts;
- no site trains more than one order twice, or loses its state. An order is one masked round, or up
  to 30 s of Gossip;
- a site trains apart only in one order, whose work is discarded. It is apart if it begins with
  another model than the reference's, or if it and others do without each other.

"Until back" counts the rounds that a site that was left out misses once it is able to take part.
That is 5 s after its network is back, or 20 s (two Flower messages) after its SuperNode connects.

``--soak`` has one long run for each strategy instead, with a random event every few minutes. The
time that the run needs to recover comes on top. Memory, disk and processes must then stay flat.

The results are in docs/benchmarks.md, for local updates of 0.5 s. A split that comes just as the
leases are renewed costs more, since the renewal waits until Flower has the other sites offline.

The exit code is 1 if a run does not pass. A machine without power loses its processes, connections
and temporary files, but not what it has written without fsync. Needs root, iproute2, nftables,
conntrack, tinyproxy, nginx, openssl and ssh-keygen.

    sudo .venv/bin/python benchmarks/outages.py --quick --only site-cut,serverapp-killed
    sudo .venv/bin/python benchmarks/outages.py --soak 60 --strategy serverless
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from harness.local_processes import LocalError
from outage_lab import usage
from outage_lab.checks import ORDER_S
from outage_lab.deployment import deployed
from outage_lab.events import EVENTS, Event
from outage_lab.ledger import SITES
from outage_lab.trials import CALM_ROUNDS, Report, Step, Trial, carry_out
from support.machines import as_script

STRATEGIES = ("serverless", "gossip")
UNBROKEN = "unbroken"
NAMES = (UNBROKEN, *(event.name for event in EVENTS))
CALM_S, QUICK_CALM_S = (60.0, 180.0), (10.0, 30.0)
"""The range of the time between two events of a soak."""
RETURN_S, RESTART_S = 20.0, 90.0
"""The training that a run has left after a fault of the network, and of a program."""
PERIODS = 6

console = Console(width=None if sys.stdout.isatty() else 190, highlight=False, markup=False)


def step_of(event: Event, site: int, options: argparse.Namespace, calm_s: float = 0.0) -> Step:
    """Return an event as the options ask for it."""
    return Step(event, event.quick_s if options.quick else event.seconds, site, calm_s)


def training_s(step: Step, strategy: str) -> float:
    """Return for how long some sites may train until all is well again after an event."""
    event = step.event
    order_s = ORDER_S if strategy == "gossip" else 0.0
    if event.name == "site-reboots":
        return step.seconds + RESTART_S + order_s
    if event.loses != "nobody":
        return step.seconds + RETURN_S + order_s
    return order_s


def num_rounds(steps: Sequence[Step], strategy: str, options: argparse.Namespace) -> int:
    """Return enough rounds for a run not to end before its events."""
    seconds = sum(step.calm_s + training_s(step, strategy) for step in steps)
    return (len(steps) + 2) * CALM_ROUNDS + int(seconds / options.train_seconds)


def single_trials(events: Sequence[Event], options: argparse.Namespace) -> Iterator[Trial]:
    """Yield a run for each event and strategy, in the order of ``--only``."""
    by_name = {event.name: event for event in events}
    for name in options.only:
        for strategy in options.strategies:
            if name == UNBROKEN:
                yield Trial(name, strategy, 4 * CALM_ROUNDS, options.train_seconds)
            elif name in by_name:
                event = by_name[name]
                site = random.Random(f"{options.seed} {name} {strategy}").choice(SITES)
                step = step_of(event, site, options)
                rounds = num_rounds([step], strategy, options)
                yield Trial(name, strategy, rounds, options.train_seconds, [step])


def soak_trial(strategy: str, events: Sequence[Event], options: argparse.Namespace) -> Trial:
    """Return a long run. It has all events in a random order before any comes again."""
    draws = random.Random(f"{options.seed} {strategy}")
    steps: list[Step] = []
    waiting: list[Event] = []
    while sum(step.calm_s + step.seconds for step in steps) < 60 * options.soak:
        waiting = waiting or draws.sample(events, len(events))
        calm_s = draws.uniform(*(QUICK_CALM_S if options.quick else CALM_S))
        steps.append(step_of(waiting.pop(), draws.choice(SITES), options, calm_s))
    return Trial(
        "soak",
        strategy,
        num_rounds(steps, strategy, options),
        options.train_seconds,
        steps,
        is_soak=True,
    )


def run_all(trials: Sequence[Trial], options: argparse.Namespace) -> Iterator[Report]:
    """Yield the reports. One deployment serves all runs, unless one of them does not end."""
    waiting = list(trials)
    while waiting:
        with deployed(all_open=options.ports == "open", direct=options.direct) as deployment:
            console.print(f"The services log to {deployment.journal.file}.", soft_wrap=True)
            while waiting:
                trial = waiting.pop(0)
                logs = options.logs and options.logs / f"{trial.name}-{trial.strategy}"
                report = carry_out(deployment, trial, logs)
                yield report
                if report.judgement is None:
                    break


def show(report: Report) -> None:
    """Print how a run has gone, as soon as it has ended."""
    trial, judgement = report.trial, report.judgement
    lines = [f"{trial.name}, {trial.strategy}: {'FAILED' if report.misses else 'passed'}"]
    if judgement is not None:
        lines.append(
            f"{trial.num_rounds} rounds of {judgement.round_s:.2f} s; "
            f"{report.share_in_training:.0%} of the time outside the faults is training"
        )
    lines += [f"wrong: {miss}" for miss in report.misses]
    lines += [f"its result says: {problem}" for problem in report.problems]
    console.print("\n  ".join(lines), soft_wrap=True)
    if trial.is_soak and report.samples:
        table = Table("until, s", *usage.COLUMNS)
        for when, values in usage.medians(report.samples, PERIODS):
            table.add_row(*(f"{value:.0f}" for value in (when, *values)))
        console.print(table)


def summary(reports: Sequence[Report]) -> Table:
    """Return a row for each event of each run."""
    rounds = ("twice", "apart", "meanwhile", "until back")
    seconds = ("fault, s", "back, s", "lost, s")
    table = Table("event", "strategy", "model", "off by", "left out", *rounds, *seconds, "")
    table.caption = "Numbers without a unit are rounds; left out: site (rounds)."
    for report in reports:
        trial, judgement = report.trial, report.judgement
        verdict = "FAILED" if report.misses else "passed"
        if judgement is None:
            table.add_row(trial.name, trial.strategy, "none", *[""] * 9, verdict)
            continue
        model = "unbroken" if judgement.is_unbroken else "reference"
        run = (trial.strategy, model, f"{judgement.difference:.0e}")
        if len(judgement.effects) != 1:
            table.add_row(trial.name, *run, *[""] * 8, verdict)
            run = (trial.strategy, "", "")
        for one in judgement.effects:
            left_out = ", ".join(f"{site} ({count})" for site, count in one.left_out.items())
            fault_s = one.incident.ended - one.incident.began
            texts = [str(count) for count in (one.twice, one.apart, one.meanwhile)]
            texts.append(str(one.back_rounds) if one.left_out else "0")
            texts += [f"{value:.0f}" for value in (fault_s, one.back_s, one.lost_s)]
            if len(judgement.effects) > 1:
                verdict = "FAILED" if one.misses else "passed"
            table.add_row(one.incident.name, *run, left_out, *texts, verdict)
    return table


def parse() -> argparse.Namespace:
    """Return the options."""
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--only", default=",".join(NAMES), help="default: %(default)s")
    parser.add_argument("--strategy", choices=STRATEGIES, help="default: both in turn")
    parser.add_argument("--ports", choices=("closed", "open"), default="closed")
    parser.add_argument("--direct", action="store_true", help="give all sites this flag")
    parser.add_argument(
        "--quick", action="store_true", help="shorter outages, and pauses between them"
    )
    parser.add_argument("--soak", type=float, metavar="MINUTES")
    parser.add_argument("--seed", type=int, default=0, help="of the sites and the soak's events")
    parser.add_argument("--train-seconds", type=float, default=0.5)
    parser.add_argument("--logs", type=Path, metavar="DIR", help="a new folder for all logs")
    options = parser.parse_args()
    options.only = list(dict.fromkeys(options.only.split(",")))
    options.strategies = [options.strategy] if options.strategy else STRATEGIES
    if unknown := [name for name in options.only if name not in NAMES]:
        parser.error(f"--only has {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    if options.train_seconds <= 0 or (options.soak is not None and options.soak <= 0):
        parser.error("--train-seconds and --soak must be positive")
    if options.logs and options.logs.exists():
        parser.error(f"--logs {options.logs} exists already; name a new folder")
    return options


def main() -> bool:
    """Run the trials, and print their table; return True if all have passed."""
    options = parse()
    events = [event for event in EVENTS if event.needs in ("any", options.ports)]
    events = [event for event in events if event.name in options.only]
    if options.soak and events:
        trials = [soak_trial(strategy, events, options) for strategy in options.strategies]
    else:
        trials = list(single_trials(events, options))
    if not trials:
        sys.exit(f"None of these events can happen with --ports {options.ports}.")
    reports = []
    try:
        for report in run_all(trials, options):
            show(report)
            reports.append(report)
    finally:
        if reports:
            console.print(summary(reports))
    return not any(report.misses for report in reports)


if __name__ == "__main__":
    try:
        with as_script():
            sys.exit(0 if main() else 1)
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
