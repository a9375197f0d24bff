"""The HTML report's timeline of a run: what happened to its coordinator and its sites, and when.

The timeline shows *episodes* in one *lane* (row) per machine: outages and resumes, and when each
site paused, was away, joined or was removed. The report of a resumed run also covers the rounds
before the resume.

Times are those of the ServerApp's machine. Of more than 24 nodes, those with the most episodes get
a lane. A folder of an earlier release has no events; its plan shows absences and joins, but a
removed node looks absent. Runs on a simulated network have the timeline of their devices instead.

A model that went missing while its node kept working counts against the link. A site that was cut
off is called unreachable, not failed.

A resume is drawn from the last saved round until the new ServerApp starts. Earlier times are
interpolated.

A site that fell silent counts as absent from its last report on.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, get_args

from flwr_gossip.server_free.runs.events import Event, OfSum
from flwr_gossip.server_free.support.logs import (
    format_count,
    format_list,
    node_list,
    rounds_text,
    time_text,
)
from flwr_gossip.server_free.support.names import capitalized, naming, with_names

from .faults import Failure, failures, link_ends, link_text
from .run_data import RunData, plain
from .wall_clock import WallClock, events_of

MAX_LANES = 24
MAX_LISTED = 100

LABELS = {
    "outage": "outage",
    "resume": "resume",
    "pause": "pause",
    "absence": "absent",
    "link": "lost link",
    "failure": "failed",
    "skip": "skipped sum",
    "join": "join",
    "removal": "removal",
}
"""Kind of an episode -> its name in the legend and on the curve."""

_WIDTH = 1000  # of a lane
_MEMBERS = ("join", "removal")


@dataclass(frozen=True, slots=True)
class Episode:
    """An incident on the timeline, with or without a duration. Times are in seconds since 1970."""

    kind: str
    nodes: tuple[int, ...]
    started_at: float
    ended: float
    first: int
    last: int
    """The rounds that it affects; ``last`` is ``first`` if it only delays a round.

    It is the round before ``first`` for an absence that has cost no round.
    """
    cause: str = ""
    subject: str = ""
    """Replaces the list of the nodes in its text."""

    @property
    def text(self) -> str:
        """A sentence without its full stop."""
        nodes = node_list(self.nodes) if self.nodes else "The nodes"
        are = "was" if len(self.nodes) == 1 else "were"
        sentence = {
            "outage": f"The coordinator could not reach {nodes if self.nodes else 'the nodes'}",
            "resume": "No ServerApp ran, until a new one resumed the run",
            "pause": f"{nodes} paused",
            "absence": f"{nodes} {are} absent",
            "link": f"The {self.subject} lost models",
            "failure": f"{nodes} failed",
            "skip": f"The secure sum of the {self.subject} was skipped",
            "join": f"{nodes} joined",
            "removal": f"{nodes} {are} removed",
        }[self.kind]
        return capitalized(sentence) + (f": {with_names(self.cause)}" if self.cause else "")

    @property
    def rounds(self) -> str:
        """Its rounds as text."""
        if self.last < self.first:
            return f"after round {self.last}"
        return rounds_text(self.first, self.last)

    @property
    def duration(self) -> str:
        """Its duration as text, or "" for a moment."""
        return time_text(self.ended - self.started_at) if self.ended > self.started_at else ""


class Shape(NamedTuple):
    """A line in a lane, from x = 0 to 1,000."""

    kind: str
    path: str


@dataclass(frozen=True, slots=True)
class Story:
    """The episodes of a run, in the order of their beginnings."""

    run_data: RunData
    clock: WallClock
    episodes: Sequence[Episode]
    started_at: float
    ended: float
    lost: Sequence[Failure]
    """The failures that are nothing but absences."""

    @property
    def kinds(self) -> dict[str, str]:
        """Kind -> label, for the kinds that the run has."""
        present = {e.kind for e in self.episodes}
        return {kind: label for kind, label in LABELS.items() if kind in present}

    @property
    def listed_episodes(self) -> list[Episode]:
        """The episodes for a list and for the curve. Failed trainings have a table of their own."""
        return _merge_pauses(e for e in self.episodes if e.kind != "failure")

    @property
    def summary(self) -> str:
        """A sentence or two about all episodes, or "" if nodes have only failed."""
        by_kind: defaultdict[str, list[Episode]] = defaultdict(list)
        lost = {failure.node for failure in self.lost}  # see `losses`
        for episode in self.listed_episodes:
            if episode.kind != "absence" or not lost.issuperset(episode.nodes):
                by_kind[episode.kind].append(episode)
        counts = []
        for kind in ("outage", "resume", "pause"):
            if episodes := by_kind[kind]:
                seconds = sum(e.ended - e.started_at for e in episodes)
                took = f" ({time_text(seconds)})" if seconds else ""
                counts.append(f"{format_count(f'{len(episodes):,}', kind)}{took}")
        texts = [f"The run had {format_list(counts)}."] if counts else []
        with naming(self.run_data.names):
            clauses = [
                _clause(kind, by_kind[kind]) for kind in ("absence", *_MEMBERS) if by_kind[kind]
            ]
        if clauses:
            texts.append(f"{capitalized('; '.join(clauses))}.")
        return " ".join(texts)

    def losses(self) -> Iterator[str]:
        """Yield a sentence for each cause of the absences that have cost models."""
        by_cause: defaultdict[str, set[int]] = defaultdict(set)
        for failure in self.lost:
            # The words of the network library are in the table of failures.
            cause = "no connection." if failure.blame == "unreachable" else failure.cause
            by_cause[cause].add(failure.node)
        for cause, nodes in by_cause.items():
            absences = [
                e for e in self.episodes if e.kind == "absence" and nodes.intersection(e.nodes)
            ]
            yield f"{capitalized(_clause('absence', absences))}: {cause}"

    def nodes(self) -> list[int]:
        """Return the nodes with a lane: all, or the ``MAX_LANES`` with the most episodes."""
        count = self.run_data.run.config.num_nodes
        if count <= MAX_LANES:
            return list(range(count))
        counts = Counter(node for e in self.episodes for node in e.nodes)
        return sorted(node for node, _ in counts.most_common(MAX_LANES))

    def name(self, node: int | None) -> str:
        """Return the short name of a lane."""
        return "coordinator" if node is None else self.run_data.node(node)

    def lane(self, node: int | None) -> list[Shape]:
        """Return the shapes for a node, or for the coordinator; later ones cover earlier ones."""
        if node is None:
            episodes = [e for e in self.episodes if e.kind in ("outage", "resume")]
        else:
            episodes = [e for e in self.episodes if e.kind != "outage" and node in e.nodes]
        begin = max((e.started_at for e in episodes if e.kind == "join"), default=self.started_at)
        end = min((e.started_at for e in episodes if e.kind == "removal"), default=self.ended)
        shapes = [Shape("present", self._path([(begin, end)]))]
        for kind in ("link", "skip", "failure", "absence", "outage", "resume", "pause", *_MEMBERS):
            if spans := [(e.started_at, e.ended) for e in episodes if e.kind == kind]:
                shapes.append(Shape(kind, self._path(spans)))
        return shapes

    def ticks(self) -> list[str]:
        """Return the times at the left end, in the middle and at the right end."""
        length = self.ended - self.started_at
        format = "%b %d, %H:%M" if length > 12 * 3600 else "%H:%M:%S"
        return [self.clock.text(self.started_at + part * length, format) for part in (0, 0.5, 1)]

    def _path(self, spans: Iterable[tuple[float, float]]) -> str:
        """Return lines that stay visible however short they are; many may share one."""
        scale = _WIDTH / ((self.ended - self.started_at) or 1.0)
        lines = set()
        for span in spans:
            left, right = (min(_WIDTH, max(0.0, (at - self.started_at) * scale)) for at in span)
            length = max(5, round(right - left))
            lines.add((min(round(left), _WIDTH - length), length))
        return "".join(f"M{left} 0h{length}" for left, length in sorted(lines))


def story_of(run_data: RunData) -> Story | None:
    """Return the timeline of a run; None if nothing has happened, or if its time is simulated."""
    run = run_data.run
    if run_data.is_simulated or run.simulated:
        return None
    clock = WallClock.of(run)
    events = events_of(run, run_data.plan, clock)
    times = [*clock.times, *(at for e in events for at in (e.began, e.ended) if at)]
    episodes = list(_of_events(events, clock, max(times), run.last_round))
    absent: defaultdict[int, list[Episode]] = defaultdict(list)
    for episode in episodes:
        for node in episode.nodes if episode.kind == "absence" else ():
            absent[node].append(episode)
    with naming(run_data.names):
        all_failures = failures(run_data)
        episodes += _of_failures(all_failures, clock)
    lost = [f for f in all_failures if f.blame != "link" and _is_within(f, absent[f.node])]
    episodes += _of_skips(events, clock)
    if not episodes:
        return None
    episodes.sort(key=lambda e: e.started_at)
    return Story(run_data, clock, episodes, min(times), max(times), lost)


def _is_within(failure: Failure, absences: Sequence[Episode]) -> bool:
    """Return whether all its rounds are in absences; the last model before one may be unread."""
    return all(any(a.first - 1 <= t <= a.last for a in absences) for t in failure.rounds)


def _of_events(
    events: Sequence[Event], clock: WallClock, end: float, last: int
) -> Iterator[Episode]:
    """Yield the episodes of events, in a run that has got to round ``last`` by ``end``."""
    absent: dict[int, Event] = {}
    for index, event in enumerate(events):
        if event.kind == "absence":
            absent = dict.fromkeys(event.nodes, event) | absent
        elif event.kind in ("return", "removal"):
            over = {node: absent.pop(node) for node in event.nodes if node in absent}
            yield from _absences(over, clock, event.began, event.round - 1)
        if event.kind in ("start", "absence", "return", *get_args(OfSum)):
            continue
        ended = event.began if event.ended is None else event.ended
        if event.kind in ("outage", "pause") and event.ended is None:  # its run has died meanwhile
            resumes = (e.began for e in events[index:] if e.kind == "resume")
            ended = max(event.began, next(resumes, end))
        cause, round = plain(event.cause, 200), event.round
        yield Episode(event.kind, event.nodes, event.began, ended, round, round, cause)
    yield from _absences(absent, clock, end, last)


def _absences(
    absent: dict[int, Event], clock: WallClock, end: float, last: int
) -> Iterator[Episode]:
    """Yield the absences of nodes, each since its event, up to the time ``end``."""
    together: defaultdict[int, list[int]] = defaultdict(list)
    for node, event in absent.items():
        together[id(event)].append(node)
    for nodes in together.values():
        event = absent[nodes[0]]
        # The ServerApp may learn of it many rounds later, and an outage may come in between.
        started_at = min(event.began, clock.end_of(event.round))
        cause = plain(event.cause, 200)
        yield Episode("absence", tuple(nodes), started_at, end, event.round, last, cause)


def _of_failures(all_failures: Sequence[Failure], clock: WallClock) -> Iterator[Episode]:
    """Yield an episode for each stretch of rounds in which a node failed, or links did."""
    links: defaultdict[int, list[Failure]] = defaultdict(list)
    for failure in all_failures:
        if failure.blame == "link":
            for round in failure.rounds:
                links[round].append(failure)
        elif failure.blame == "failed":
            for first, last in _stretches(failure.rounds):
                span = clock.start_of(first), clock.end_of(last)
                yield Episode("failure", (failure.node,), *span, first, last, failure.cause)
    # With a topology that changes, a link is not used in every round.
    for first, last in _stretches(sorted(links), max_gap=3):
        group = list({id(f): f for t in range(first, last + 1) for f in links.get(t, ())}.values())
        ends, others = link_ends(group)
        nodes = tuple(sorted(ends | others if len(others) <= len(ends) else ends))
        span = clock.start_of(first), clock.end_of(last + 1)  # they are read in the next round
        yield Episode("link", nodes, *span, first, last, group[0].cause, link_text(group))


def _of_skips(events: Sequence[Event], clock: WallClock) -> Iterator[Episode]:
    """Yield an episode for each stretch of rounds whose secure sums were skipped."""
    for kind, subject in (("skip", "training"), ("evaluation skip", "evaluation")):
        skipped = {event.round: event for event in events if event.kind == kind}
        for first, last in _stretches(sorted(skipped)):
            event, span = skipped[first], (clock.start_of(first), clock.end_of(last))
            yield Episode("skip", event.nodes, *span, first, last, plain(event.cause, 200), subject)


def _stretches(rounds: Sequence[int], max_gap: int = 1) -> list[tuple[int, int]]:
    """Return the first and the last of each group of close rounds, which are sorted."""
    stretches: list[tuple[int, int]] = []
    for round in rounds:
        if stretches and round - stretches[-1][1] <= max_gap:
            stretches[-1] = stretches[-1][0], round
        else:
            stretches.append((round, round))
    return stretches


def _merge_pauses(episodes: Iterable[Episode]) -> list[Episode]:
    """Return the episodes, with overlapping pauses of several nodes merged into one."""
    merged: list[Episode] = []
    latest = -1  # the index of the last pause
    for episode in episodes:
        if episode.kind == "pause" and latest >= 0 and episode.started_at <= merged[latest].ended:
            pause = merged[latest]
            nodes = tuple(sorted({*pause.nodes, *episode.nodes}))
            merged[latest] = replace(pause, nodes=nodes, ended=max(pause.ended, episode.ended))
            continue
        if episode.kind == "pause":
            latest = len(merged)
        merged.append(episode)
    return merged


def _clause(kind: str, episodes: Sequence[Episode]) -> str:
    """Return a clause about the absences, the joins or the removals of a run."""
    nodes = {node for e in episodes for node in e.nodes}
    are = "was" if len(nodes) == 1 else "were"
    verb = {"absence": f"{are} absent", "join": "joined", "removal": f"{are} removed"}[kind]
    if len(episodes) == 1:
        (episode,) = episodes
        when = episode.rounds if episode.last < episode.first else f"in {episode.rounds}"
        return f"{node_list(nodes)} {verb} {when}"
    often = f" {len(episodes):,} times in all" if kind == "absence" else ""
    return f"{node_list(nodes)} {verb}{often}"
