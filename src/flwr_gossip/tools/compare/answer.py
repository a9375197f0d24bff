"""The conclusion of a comparison, as data. ``--json`` prints it as it is.

If the winner skips evaluations, the answer says so above its code, and adds the fastest row that
keeps them all. The code is that of the fastest row without a deadline, which is a server if the
verdict is to keep it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf, isfinite
from statistics import median
from typing import Any, Literal

import msgspec

from ...server_free.support.logs import brief, counted, listed, time_text
from ..report.judge import Judgement, arrival_text, judge, spread_text
from ..report.targets import target_text
from .entrants import PEER_TIMEOUT_S
from .tournament import NUM_DRAWS, Standings
from .trials import FinishedTrial
from .turning import message_warning, turning_point
from .values import CONVERTED, OWN, Entrant, Goal, StrategyFacts, TrialResult
from .wording import code_of

Verdict = Literal["drop-server", "keep-server", "no-clear-difference", "incomplete"]
Status = Literal["finished", "dropped", "skipped", "failed"]


_TOO_FEW_ROUNDS = 2
_PROTECTING = ("secure", "robust", "max_epsilon")


class EntrantRow(msgspec.Struct, frozen=True, kw_only=True):
    """An entrant in the table. In JSON, a time that was not reached is null.

    Attributes
    ----------
    seconds, rounds : list
        To the target, for each draw that the entrant has run.
    limit_seconds : float
        The simulated time that its last run was given.
    through_server, between_clients : int
        The median bytes of its runs; with a server, those up to the target.
    status : str
        "finished", "dropped" before the last draw, "skipped" since ``predicted_seconds`` left no
        hope, or "failed" with the ``error``.
    counts : bool
        False if the verdict leaves it out, since it has momentum that the server cannot get.
    """

    name: str
    has_server: bool
    settings: Entrant
    status: Status
    seconds: list[float] = []
    median_seconds: float = inf
    predicted_seconds: float | None = None
    rounds: list[int | None] = []
    limit_seconds: float = 0.0
    through_server: int = 0
    between_clients: int = 0
    error: str = ""
    counts: bool = True


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The result of ``compare``.

    Attributes
    ----------
    headline, reason : str
        The verdict in a few words, and the figures behind it.
    least_nodes : int, optional
        The minimum of nodes that all runs have in place of the project's, which is never reached.
    winner : str
        The name of the recommended row, which has no deadline; "" if the comparison is incomplete.
    code : list of str
        The lines that make the project's ``strategy`` the winner, which needs ``num_rounds``.
    where : str
        The place for these lines, as the end of a sentence.
    cautions : list of str
        What these lines give up, or need.
    alternative, alternative_code : str, list of str
        If the winner skips evaluations: a sentence on the fastest row that does not, and its lines.
    turning_mbits : float, optional
        The computed bandwidth of the server above which it wins; None if the answer never turns.
    """

    verdict: Verdict
    headline: str
    reason: str
    target: Goal
    least_nodes: int | None = None
    rows: list[EntrantRow]
    winner: str = ""
    code: list[str] = []
    where: str = ""
    num_rounds: int | None = None
    turning_mbits: float | None = None
    turning: str = ""
    cautions: list[str] = []
    alternative: str = ""
    alternative_code: list[str] = []
    warnings: list[str] = []
    assumptions: list[str] = []
    report: str = ""
    cpu_seconds: float = 0.0


def answer_of(standings: Standings, was_scripts: bool) -> Answer:
    """Return the conclusion, without the flags' assumptions. The project may be plain scripts."""
    finalists = standings.ranked(NUM_DRAWS)
    others = [one for one in standings.results if one not in finalists]
    others.sort(key=lambda one: (standings.cannot_run(one), standings.score(one)))
    rows = {one: _row(standings, one) for one in [*finalists, *others]}
    common: dict[str, Any] = {
        "target": standings.goal,
        "least_nodes": standings.setup.least,
        "rows": [*rows.values(), *(_skipped_row(standings, one) for one in standings.skipped)],
        "assumptions": _assumptions(standings),
        "cpu_seconds": sum(one.result.cpu_s for one in standings.runs),
    }
    if not standings.is_complete:
        is_lost = any(one.result.cause == "lost" for one in standings.runs)
        reason = "A run has died." if is_lost else "The budget has run out."
        reason += " Run the same command again to go on."
        warnings = _warnings(standings, None)
        headline = "Not clear yet."
        return Answer(
            verdict="incomplete", headline=headline, reason=reason, warnings=warnings, **common
        )
    winner, *rival = standings.leaders()
    judgement, strategy = _judged(standings), standings.forecast.strategy
    verdict: Verdict = "keep-server" if winner.has_server else "drop-server"
    protection = [one for one in strategy.kept_code if one.startswith(_PROTECTING)]
    if not judgement.is_clear:
        verdict = "no-clear-difference"
        if protection and winner.has_server and isfinite(standings.score(rival[0])):
            winner = rival[0]
    advisable = [one for one in standings.ranked(1) if not one.deadline_s]
    cautions = []
    if winner.deadline_s:
        leader = standings.name(winner)
        winner, *_ = standings.finalists(
            one for one in advisable if one.has_server or not judgement.is_clear
        )
        kind = "server" if judgement.is_clear else "row"
        cautions.append(
            f"{leader} has a deadline, which only the times of a real run can set. So the advice "
            f"is the fastest {kind} without one, which needs {time_text(standings.score(winner))}."
        )
    if winner.has_server and protection:
        cautions.append(f"A server gives up {' and '.join(protection)}.")
    if skipped := _skipped_evaluations(standings, winner):
        cautions.append(skipped)
        # Unlike the verdict, an alternative is no reason to give up a protection.
        kept = (one for one in advisable if not (protection and one.has_server))
        common |= _alternative(standings, kept, was_scripts)
    rounds = _rounds(rows[winner])
    turning_mbits, turning = turning_point(standings)
    return Answer(
        verdict=verdict,
        headline=f"{judgement.headline}.",
        reason=f"{judgement.facts} {judgement.advice}".strip(),
        winner=rows[winner].name,
        code=code_of(winner, strategy, standings.forecast.num_nodes, rounds),
        where=_where(winner, strategy, was_scripts),
        num_rounds=rounds,
        turning_mbits=turning_mbits,
        turning=turning,
        cautions=cautions,
        warnings=_warnings(standings, winner),
        **common,
    )


def _rounds(row: EntrantRow) -> int:
    return max(count for count in row.rounds if count is not None)


def _skipped_evaluations(standings: Standings, entrant: Entrant) -> str:
    """Return a sentence if an entrant does not run the app's evaluations in each round."""
    mixing = standings.mixing(entrant)
    if mixing.keeps_evaluations or mixing.average_every == 1:
        return ""
    return (
        f"{standings.name(entrant)} skips evaluations: yours do not run in every round, so fewer "
        "of their records and models are saved."
    )


def _alternative(
    standings: Standings, among: Iterable[Entrant], was_scripts: bool
) -> dict[str, Any]:
    """Return the answer's fields on the fastest entrant that keeps all evaluations, if any does."""
    arrived = (one for one in among if isfinite(standings.score(one)))
    complete = [one for one in arrived if not _skipped_evaluations(standings, one)]
    if not complete:
        return {"alternative": "Without a server, no row that keeps them all reaches the target."}
    row, strategy = _row(standings, standings.finalists(complete)[0]), standings.forecast.strategy
    code = code_of(row.settings, strategy, standings.forecast.num_nodes, _rounds(row))
    text = (
        f"The fastest row that keeps all evaluations is {row.name}. It needs "
        f"{time_text(row.median_seconds)}, and about {counted(_rounds(row), 'round')}."
    )
    if code:
        text += f" Paste this {_where(row.settings, strategy, was_scripts)}:"
    return {"alternative": text, "alternative_code": code}


def _where(winner: Entrant, strategy: StrategyFacts, was_scripts: bool) -> str:
    place = "after the line that makes your strategy"
    if strategy.written == ("serverless" if was_scripts else ""):
        return (
            place if winner.has_server else f"{place}, and then run `flwr-gossip convert --apply`"
        )
    old = f"your present {strategy.written}(...)"
    place = f"in place of {old}" if strategy.is_stand_in else f"{place}, and take it out of {old}"
    return place if winner.has_server else f"{place}. Carry over a relay, a checkpoint and the like"


def _row(standings: Standings, entrant: Entrant) -> EntrantRow:
    runs, failure = standings.results[entrant], standings.failure(entrant)
    arrivals = [one.result.arrival(standings.goal) for one in runs]
    through = [_through_server(one.result, standings.goal, entrant) for one in runs]
    status: Status = "finished" if len(runs) == NUM_DRAWS else "dropped"
    return EntrantRow(
        name=standings.name(entrant),
        has_server=entrant.has_server,
        settings=entrant,
        status="failed" if standings.cannot_run(entrant) else status,
        seconds=standings.contestant(entrant).times,
        median_seconds=standings.score(entrant),
        rounds=[point.round if point else None for point in arrivals],
        limit_seconds=_limit_s(runs[-1], standings.horizon_s),
        through_server=int(median(through)),
        between_clients=int(median(one.result.between_clients for one in runs)),
        error=failure.result.error if failure else "",
        counts=standings.counts(entrant),
    )


def _through_server(result: TrialResult, goal: Goal, entrant: Entrant) -> float:
    """Return a run's bytes up to the goal. The project's own strategy has trained on after it."""
    arrival = result.arrival(goal)
    if entrant.has_server and arrival and arrival.round:  # its rounds all cost about the same
        return result.through_server * arrival.round / result.curve[-1].round
    return result.through_server


def _limit_s(run: FinishedTrial, horizon_s: float) -> float:
    """Return the simulated time that a run had, which is less if its rounds have run out."""
    curve = run.result.curve
    if curve and curve[-1].round == run.trial.num_rounds:
        return run.result.seconds
    return run.trial.max_seconds or horizon_s


def _skipped_row(standings: Standings, entrant: Entrant) -> EntrantRow:
    return EntrantRow(
        name=standings.name(entrant),
        has_server=entrant.has_server,
        settings=entrant,
        status="skipped",
        predicted_seconds=standings.forecast.seconds(entrant),
    )


def _judged(standings: Standings) -> Judgement:
    """Return the judge's words, with the time of the own strategy if it is no finalist."""
    goal = target_text(standings.goal.metric, standings.goal.value)
    first, *rivals = map(standings.contestant, standings.leaders())
    if rivals:
        field = map(standings.contestant, standings.ranked(NUM_DRAWS))
        found = judge(first, rivals[0], field, goal)
    else:
        facts = f"{arrival_text(first, goal)}. {spread_text(first)}"
        found = Judgement("Keep your server", facts, "No run without a server has succeeded.", True)
    # convert sends its users here to compare their new line with the original.
    is_yours = standings.forecast.strategy.written not in ("", "serverless")
    has_lost = CONVERTED in standings.results and CONVERTED not in standings.leaders()
    if is_yours and has_lost and isfinite(seconds := standings.score(CONVERTED)):
        yours = f"{standings.name(CONVERTED)} needs {time_text(seconds)}."
        found = found._replace(facts=f"{found.facts} {yours}")
    if OWN in standings.leaders():
        return found
    own = f"{standings.name(OWN)} as it is needs {time_text(standings.score(OWN))}."
    return found._replace(facts=f"{found.facts} {own}")


def _warnings(standings: Standings, winner: Entrant | None) -> list[str]:
    strategy = standings.forecast.strategy
    failed: dict[str, list[str]] = {}  # error -> names
    for entrant in standings.results:
        if failure := standings.failure(entrant):
            failed.setdefault(brief(failure.result.error, 400), []).append(standings.name(entrant))
    found = [f"{listed(names)} failed: {error}" for error, names in failed.items()]
    if broken := next((one for one in standings.results[OWN] if one.result.client_error), None):
        error = brief(broken.result.client_error, 200)
        found.append(f"Some clients fail, also with a server: {error}. See {broken.log}")
    if least := standings.setup.least:
        found.append(
            f"{strategy.name} waits for {max(strategy.minimums.values(), default=0)} devices, "
            f"which are never online at once. All runs here wait for at most {least}; lower your "
            "strategy's minimums too."
        )
    if cut := [one.result.curve[-1].round for one in standings.results[OWN] if one.result.was_cut]:
        found.append(
            f"The budget has ended {strategy.name} after {min(cut)} of its {strategy.num_rounds} "
            "rounds, so the target is an early one. For a later one, raise --budget-seconds."
        )
    elif standings.forecast.own_rounds <= _TOO_FEW_ROUNDS:
        found.append(
            f"{strategy.name} reaches the target within {_TOO_FEW_ROUNDS} rounds, which says "
            "little about a longer run. Give the app more rounds, or choose a harder --target."
        )
    if not all(map(standings.counts, standings.results)):
        found.append(
            "Rows with momentum do not count, since their gain may come from that alone. A server "
            f"can have momentum too, but FedAvgM cannot take the place of this {strategy.name}."
        )
    if winner is None:
        return found
    if text := message_warning(standings):
        found.append(text)
    doubts = (one.result.doubts for one in standings.results[winner])
    if text := next(filter(None, doubts), ""):
        found.append(f"In a run of the winner: {text}")
    return found


def _assumptions(standings: Standings) -> list[str]:
    strategy = standings.forecast.strategy
    evaluation = standings.results[OWN][0].result.judge
    found = [
        f"Each round's global model is judged by {evaluation}, at no cost. A run has arrived when "
        "the ServerApp holds that model. Runs end there, so their final quality is not compared.",
        "Without a server, your own evaluations cost a mean. The default conversion and rows "
        "with 'all evaluations' pay for that in every round, rows with average_every at their "
        "averages, and the others only after the last round. A line of your own runs as it is.",
    ]
    if strategy.is_stand_in:
        found.append(f"FedAvg stands in for the project's {strategy.written} with a server.")
    if strategy.kept.get("secure"):
        found.append("Only the runs without a server have secure aggregation, and pay for it.")
    if standings.forecast.has_outages:
        found.append(f"Gossip and Teleportation give up a device after {PEER_TIMEOUT_S:g} s.")
    if any(one.least for one in standings.results) and not standings.setup.least:
        found.append(
            f"{strategy.name} waits until {max(strategy.minimums.values())} devices are online, "
            "with or without a server; the other candidates have lower minimums."
        )
    return found
