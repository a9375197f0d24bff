"""Search all states of a secure sum, with the real ``Member`` class, for a breach of its promises.

    python tests/stress/secure_states.py [NUMBER ...]

In a search for **privacy**, each message may or may not reach each reader, and each client may die
at any step, also between writing its ledger and sending. The orchestrator may give each node any
planned group, and may order any number of sums from the same model, in which nodes have their
ledgers and one of them may have no real input. All that was ever sent counts as known to a curious
member, and so do its own keys. The promises are:

- No update is in two readable sums of one order, or in readable sums with different members.
- No part of a sum is readable, and no sum with fewer real inputs than a member's minimum.
- Each result is the exact sum of its roster, and an order has at most one.

A minimum of 1 stands for the default mode. Its coordinator is trusted, so it gives one order, the
same to all nodes. Any of them may decline it. From six members on, which no search reaches, such an
order may have several results without a common input.

In a search for **progress**, one member dies at any time, and each reader has got its messages up
to any point. All others must open the same sum.

The members take their steps together. That leaves nothing out: a reader asks for the messages of
one step, so a late message is a lost one for that reader. Orders that differ only in the numbers of
their nodes are searched once.

The limits:

- All members follow the protocol, and the primitives count as perfect.
- Any nodes may restart between orders. A restart *within* an order, whose messages mix with those
  from before, is searched for one node. With four members, that search ends after the first
  attempt of the first order, so it is not exhaustive. The searches for progress have no restart.
- The transport and the ledger's storage are not part of the search. A survey is searched on its
  own, and not together with the sum that follows it.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import combinations, permutations, product
from typing import Any, NamedTuple

from flwr_gossip.addons.secure.protocol import Member, Step, attempts_with
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from support.secure_members import Client, Heard, Masked, Members, Nodes, Violation, members_of

Numbers = tuple[int, ...]
"""The state of each client."""

Choice = frozenset[int]
"""The states that one client may be in."""

Box = tuple[Choice, ...]


class RetriesAfterRelease(Member):
    """A member without the rule for retries: it tries again whenever it cannot open a sum."""

    def _after_late_releases(self, heard):
        self._add_releases(heard)
        if not self._lacks_two():
            return self._open()
        self._releases = {}
        return self._retry(dict.fromkeys(self._hellos))


class RetriesInPairs(Member):
    """A member that joins a retry of fewer than three although it has sent its token."""

    def _retry(self, heard):
        self.exposed_with = None
        return super()._retry(heard)


class Size(NamedTuple):
    """The size of a search. It handles the states of a whole group in sets."""

    sets: int
    member_states: int
    transitions: int

    @staticmethod
    def of(members: Members, sets: int) -> Size:
        """Return the size of a finished search."""
        return Size(sets, len(members.states), members.after.cache_info().misses)

    def __str__(self) -> str:
        return (
            f"{self.sets:,} sets of group states, {self.member_states:,} member states, "
            f"{self.transitions:,} transitions"
        )


class Site(NamedTuple):
    """A node before or after an order."""

    minimum: int
    ledger: Nodes | None = None
    read_with: Nodes | None = None
    """The nodes with real inputs in the readable sums that have an update of this one."""
    hides: bool = True
    restarts: bool = False


Sites = tuple[Site, ...]


class Output(NamedTuple):
    """A client's ``messages`` for each node in one step, and the input or the keys in them."""

    node: int
    messages: tuple[int, ...]
    masked: Masked | None = None
    keys: frozenset[bytes] = frozenset()


class Evidence(NamedTuple):
    """The masked ``inputs`` and the keys that were sent in this attempt, and the sums so far."""

    inputs: frozenset[Masked] = frozenset()
    revealed: frozenset[bytes] = frozenset()
    readable: frozenset[frozenset[Masked]] = frozenset()


@dataclass(frozen=True)
class Privacy:
    """A search among nodes with these ``minimums``, of which any ``curious`` ones collude."""

    minimums: tuple[int, ...]
    curious: int = 1
    one_order: bool = False
    attempts: int | None = None
    """If given, all clients die after these."""
    restart: bool = False
    has_body: bool = True
    is_survey: bool = False
    has_ledger: bool = True
    kind: type[Member] = Member

    def run(self) -> Size:
        """Return the size of the search; raises ``Violation``."""
        with members_of(self.kind, self.has_body, self.is_survey) as members:
            orders = _Orders(self, members)
            waiting = [_standard(tuple(map(Site, self.minimums)))[0]]
            seen = set(waiting)
            while waiting:
                sites = waiting.pop()
                new = {_standard(after)[0] for after in orders.after(sites)} - seen
                seen |= new
                waiting += [] if self.one_order else sorted(new, key=_rank)
            return Size.of(members, orders.num_boxes)


class _Orders:
    """Searches single orders."""

    def __init__(self, search: Privacy, members: Members) -> None:
        self.search, self.members = search, members
        self.nodes = range(len(search.minimums))
        smallest = len(self.nodes) if 1 in search.minimums else SMALLEST_GROUP
        sizes = range(smallest, len(self.nodes) + 1)
        self.groups = [frozenset(one) for size in sizes for one in combinations(self.nodes, size)]
        self.attempts = search.attempts or attempts_with(len(self.nodes) - min(search.minimums))
        self.num_boxes = 0
        self._outcomes = cache(self._outcomes)
        self._by_output = cache(self._by_output)
        self._after_offers = cache(self._after_offers)
        self._judged = cache(self._judged)

    def after(self, sites: Sites) -> Iterator[Sites]:
        """Yield the sites after each possible order."""
        idle_nodes = [None, *self.nodes]
        for idle, restarted in product(idle_nodes, self.nodes if self.search.restart else [None]):
            order = tuple(
                Site(site.minimum, site.ledger, None, node != idle, node == restarted)
                for node, site in enumerate(sites)
            )
            standard, names = _standard(order)
            before = _renamed(sites, names)
            for outcome in self._outcomes(standard):
                yield tuple(map(self._merged, before, outcome))

    def _merged(self, before: Site, after: Site) -> Site:
        if len({before.read_with, after.read_with} - {None}) > 1:
            first, second = sorted(before.read_with), sorted(after.read_with)
            raise Violation(f"updates from one model are readable with {first} and with {second}")
        ledger = after.ledger if self.search.has_ledger else None
        return Site(before.minimum, ledger, before.read_with or after.read_with)

    def _outcomes(self, sites: Sites) -> set[Sites]:
        """Return the ledgers and the readable sums with which an order can end."""
        first = [self._beginnings(Client(node), site) for node, site in enumerate(sites)]
        restarted = [node for node, site in enumerate(sites) if site.restarts]
        if not restarted:
            return {self._outcome(sites, *end) for end in self._ends(first)}
        # The second client runs beside the first, so that a reader can get the message of either.
        # It begins with a guess of the ledger, and only ends that confirm the guess count.
        (node,) = restarted
        outcomes = set()
        for ledger in [None, *(group for group in self.groups if node in group)]:
            second = self._beginnings(Client(node, True), sites[node]._replace(ledger=ledger))
            for numbers, evidence in self._ends([*first, second]):
                if self.members.states[numbers[node]].ledger == ledger:
                    outcomes.add(self._outcome(sites, numbers, evidence))
        return outcomes

    def _beginnings(self, client: Client, site: Site) -> Choice:
        begun = {
            self.members.begin(client, planned, site.minimum, site.ledger, site.hides)
            for planned in self.groups
            if client.node in planned
        }
        return frozenset([*begun, *map(self.members.ended, begun)])

    def _ends(self, beginnings: list[Choice]) -> set[tuple[Numbers, Evidence]]:
        """Return all ends of an order. A ``Box`` stands for all combinations of its choices."""
        level: set[tuple[Box, Evidence]] = {(tuple(beginnings), Evidence())}
        for place in range(self.attempts * len(Step)):
            self.num_boxes += len(level)
            level = {after for one in level for after in self._steps(place, *one)}
        ended = {(tuple(map(self._ended, box)), evidence) for box, evidence in level}
        return {(numbers, evidence) for box, evidence in ended for numbers in product(*box)}

    def _ended(self, choice: Choice) -> Choice:
        return frozenset(map(self.members.ended, choice))

    def _steps(self, place: int, box: Box, evidence: Evidence) -> Iterator[tuple[Box, Evidence]]:
        # Clients see only each other's messages, so given these, their choices are independent.
        for cases in product(*(self._by_output(choice, place) for choice in box)):
            outputs = tuple(output for output, _ in cases)
            following = [self._following(choice, place, outputs) for _, choice in cases]
            yield tuple(following), self._with_outputs(evidence, place, outputs)

    def _by_output(self, choice: Choice, place: int) -> list[tuple[Output, Choice]]:
        """Return a client's states, grouped by what it sends in this step."""
        groups = defaultdict(set)
        for number in choice:
            state = self.members.states[number]
            messages = tuple(self.members.sent(number, place, reader) for reader in self.nodes)
            output = Output(state.client.node, messages)
            if state.place == place:
                output = output._replace(masked=state.masked, keys=self.members.revealed(number))
            groups[output].add(number)
        return [(output, frozenset(numbers)) for output, numbers in groups.items()]

    def _following(self, choice: Choice, place: int, outputs: tuple[Output, ...]) -> Choice:
        """Return the states that a client can be in after this step."""
        node = self.members.states[next(iter(choice))].client.node
        offers = tuple((one.node, one.messages[node]) for one in outputs if one.node != node)
        return self._after_offers(choice, place, offers)

    def _after_offers(self, choice: Choice, place: int, offers: Heard) -> Choice:
        reached = set()
        for number in choice:
            state = self.members.states[number]
            if state.place != place:
                reached.add(number)
                continue
            senders = sorted(state.turn.senders)
            options = [[None, *(one for one in offers if one[0] == sender)] for sender in senders]
            for heard in product(*options):
                following = self.members.after(number, tuple(filter(None, heard)))
                reached |= {following, self.members.ended(number), self.members.ended(following)}
        return frozenset(reached)

    def _with_outputs(self, evidence: Evidence, place: int, outputs: Iterable[Output]) -> Evidence:
        inputs, revealed, readable = evidence
        inputs = inputs.union(one.masked for one in outputs if one.masked)
        revealed = revealed.union(*(one.keys for one in outputs))
        for node in {one.node for one in outputs if one.keys} - {i.client.node for i in inputs}:
            raise Violation(f"node {node} has sent a key for a sum that lacks a member's input")
        return self._judged(Evidence(inputs, revealed, readable), place % len(Step))

    def _judged(self, evidence: Evidence, step: int) -> Evidence:
        """Return the evidence with all readable sums, and without what cannot matter any more."""
        inputs, revealed, readable = evidence
        for curious in map(frozenset, combinations(self.nodes, self.search.curious)):
            for some in self.members.readable(inputs, revealed, curious):
                readable |= {_whole_sum(some, inputs, curious)}
        if step == Step.LATE_RELEASE:
            return Evidence(readable=readable)
        complete = [one for one in inputs if len(_sum_with(one, inputs)) == len(one.members)]
        return Evidence(frozenset(complete), revealed, readable)

    def _outcome(self, sites: Sites, numbers: Numbers, evidence: Evidence) -> Sites:
        states = [self.members.states[number] for number in numbers]
        inputs = [one for whole in evidence.readable for one in whole]
        if len({one.client for one in inputs}) < len(inputs):
            raise Violation("an update is in two readable sums of one order")
        results = {state.result for state in states} - {None}
        if len(results) > 1:
            raise Violation("an order has two results")
        if not results <= {one.members for one in inputs}:
            raise Violation("a member has opened a sum that the search takes for unreadable")
        after = list(sites)
        for state in states:  # a second client comes last
            after[state.client.node] = Site(sites[state.client.node].minimum, state.ledger)
        for one in inputs:
            node = one.client.node
            if node in one.hiding:
                after[node] = self._merged(after[node], after[node]._replace(read_with=one.hiding))
        return tuple(after)


def _sum_with(one: Masked, inputs: Iterable[Masked]) -> frozenset[Masked]:
    return frozenset(other for other in inputs if other.context == one.context)


def _whole_sum(
    some: frozenset[Masked], inputs: frozenset[Masked], curious: Nodes
) -> frozenset[Masked]:
    """Return the sum to which readable inputs belong; they must be all but the curious ones'."""
    first = next(iter(some))
    whole = _sum_with(first, inputs)
    nodes = {one.client.node for one in some}
    if not some <= whole or nodes != first.members - curious:
        raise Violation(f"the inputs of {sorted(nodes)} are readable apart from the others")
    if any(len(one.hiding) < one.minimum for one in whole):
        raise Violation(f"a sum with only {len(first.hiding)} real inputs is readable")
    return whole


def _renamed(sites: Sites, names: tuple[int, ...]) -> Sites:
    """Return the sites with node ``names[i]`` as node i."""

    def nodes(old: Nodes | None) -> Nodes | None:
        return old and frozenset(map(names.index, old))

    moved = [sites[old] for old in names]
    return tuple(s._replace(ledger=nodes(s.ledger), read_with=nodes(s.read_with)) for s in moved)


def _rank(sites: Sites) -> list[Any]:
    return [(s.minimum, sorted(s.ledger or ()), sorted(s.read_with or ()), *s[3:]) for s in sites]


@cache
def _standard(sites: Sites) -> tuple[Sites, tuple[int, ...]]:
    """Return the first of all renamings of these sites, and its names."""
    names = min(permutations(range(len(sites))), key=lambda one: _rank(_renamed(sites, one)))
    return _renamed(sites, names), names


@dataclass(frozen=True)
class Progress:
    """A search among ``size`` members, of which node 0 may die."""

    size: int
    minimum: int = SMALLEST_GROUP
    has_body: bool = True
    is_survey: bool = False
    kind: type[Member] = Member

    def run(self) -> Size:
        """Return the size of the search; raises ``Violation``."""
        nodes = frozenset(range(self.size))
        num_states = 0
        with members_of(self.kind, self.has_body, self.is_survey) as members:
            first = [members.begin(Client(n), nodes, self.minimum, None, True) for n in nodes]
            level = {(tuple(first), frozenset[int]())}
            for place in range(attempts_with(1) * len(Step)):
                num_states += len(level)
                level = {one for state in level for one in self._steps(members, place, *state)}
            for numbers, _ in level:
                results = {members.states[number].result for number in numbers[1:]}
                if results not in ({nodes}, {nodes - {0}}):
                    raise Violation("the death of one member has lost the sum")
            return Size.of(members, num_states)

    def _steps(
        self, members: Members, place: int, numbers: Numbers, cut: Nodes
    ) -> Iterator[tuple[Numbers, Nodes]]:
        """Yield the next states; ``cut`` has the readers that have found node 0 dead."""
        others = sorted(set(range(1, self.size)) - cut)
        for new in (one for size in range(self.size) for one in combinations(others, size)):
            now_cut = cut.union(new)
            following = list(numbers)
            for node, number in enumerate(numbers):
                state = members.states[number]
                if state.place == place:
                    senders = sorted(state.turn.senders - ({0} if node in now_cut else set()))
                    heard = tuple((one, members.sent(numbers[one], place, node)) for one in senders)
                    following[node] = members.after(number, heard)
            # It has died before they sent this step's messages, so it never got beyond this step.
            dying = members.states[numbers[0]]
            if dying.place == place and dying.turn.senders & cut:
                following[0] = members.ended(numbers[0])
                now_cut = frozenset(range(1, self.size))
            yield tuple(following), now_cut


SEARCHES = {
    "privacy, three members": Privacy((3, 3, 3)),
    "privacy, three members, a restart within each order": Privacy((3, 3, 3), restart=True),
    "privacy, four members": Privacy((3, 3, 3, 3)),
    "privacy, four members, a sum without a body": Privacy((3, 3, 3, 3), has_body=False),
    "privacy, four members, one with a minimum of 4": Privacy((3, 3, 3, 4)),
    "privacy, four members with a minimum of 4, two collude": Privacy((4, 4, 4, 4), curious=2),
    "privacy, four members, a restart within the first attempt of one order": Privacy(
        (3, 3, 3, 3), one_order=True, attempts=1, restart=True
    ),
    "progress, four members": Progress(4),
    "progress, four members, a sum without a body": Progress(4, has_body=False),
    "a survey, privacy, four members": Privacy((3, 3, 3, 3), has_body=False, is_survey=True),
    "a survey, progress, five members": Progress(5, has_body=False, is_survey=True),
    "progress, five members": Progress(5),
    "progress, six members": Progress(6),
    "default mode, privacy, two members": Privacy((1, 1), one_order=True),
    "default mode, privacy, three members": Privacy((1, 1, 1), one_order=True),
    "default mode, privacy, four members": Privacy((1, 1, 1, 1), one_order=True),
    "default mode, progress, four members": Progress(4, minimum=1),
}

FAULTY = {
    "four members without the rule for retries": Privacy((3, 3, 3, 3), kind=RetriesAfterRelease),
    "four members without the ledger": Privacy((3, 3, 3, 3), has_ledger=False),
    "default mode without the rule for small retries": Privacy(
        (1, 1, 1), one_order=True, kind=RetriesInPairs
    ),
}


def main() -> None:
    """Run the searches, and fail unless exactly the faulty variants break a promise."""
    searches = list((SEARCHES | FAULTY).items())
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("numbers", nargs="*", type=int, help=f"1 to {len(searches)}; default: all")
    surprises = []
    for number in parser.parse_args().numbers or range(1, len(searches) + 1):
        name, search = searches[number - 1]
        began = time.process_time()
        try:
            verdict, holds = f"holds in {search.run()}", True
        except Violation as violation:
            verdict, holds = f"FAULT: {violation}", False
        seconds = time.process_time() - began
        print(f"{number:2}. {name}: {verdict} ({seconds:.1f} CPU s)", flush=True)
        if holds == (name in FAULTY):
            surprises.append(name)
    if surprises:
        raise SystemExit(f"unexpected: {'; '.join(surprises)}")


if __name__ == "__main__":
    main()
