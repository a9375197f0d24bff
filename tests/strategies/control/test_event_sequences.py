"""Random histories of failures, played against the state machine that decides who is in."""

import ast
from pathlib import Path
from random import Random

import pytest

from flwr_gossip.server_free.connectivity.outages import OUTAGE_S
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.strategies.control import machine
from simulated_nodes import TIMEOUT_S, Deployment

ROUNDS = 8
FAULTS = ("cut", "cut", "cut_lines", "lose_power", "kill")
DURATIONS_S = (3, 9, 14, 40, 70, 150, 400, 800)
SLACK_S = 250.0
"""Two of the longest steps of the simulated time."""


def any_failures(seed):
    """Return a deployment with overlapping failures of all kinds, most of which end."""
    random = Random(seed)
    nodes, script = range(random.randint(1, 6)), []
    for _ in range(random.randint(1, 5)):
        at, some = random.randint(0, 90), random.sample(nodes, random.randint(1, len(nodes)))
        name = random.choice([*FAULTS, "crash", "swallow", "split"])
        arguments = {"crash": some[:1], "swallow": some[:1], "split": [nodes, some]}.get(name, some)
        script.append((at, name, *arguments))
        if random.random() < 0.9:
            script.append((at + random.choice(DURATIONS_S), "mend", *some))
    return with_any_options(random, len(nodes), script)


def one_split(seed):
    """Return a deployment that falls into sides, of which the ServerApp may lose some."""
    random = Random(seed)
    nodes, at = range(random.randint(2, 7)), random.randint(5, 30)
    side_of = [random.randrange(3) for _ in nodes]
    sides = [[node for node in nodes if side_of[node] == side] for side in set(side_of)]
    script = [(at, "split", *sides)]
    script += [(at, "cut_lines", *side) for side in sides if random.random() < 0.3]
    if random.random() < 0.5:
        script.append((at + random.choice(DURATIONS_S), "mend"))
    return with_any_options(random, len(nodes), script)


def with_any_options(random, num_nodes, script):
    return Deployment(
        num_nodes,
        script,
        rounds_per_lease=random.choice([None, 1, 3]),
        seed=random.random(),
    )


def played(make, seeds):
    for seed in seeds:
        deployment = make(seed)
        try:
            deployment.run(ROUNDS)
        except NoNodesLeft:
            deployment.outages.append(deployment.now)
            deployment.orders[:] = [one for one in deployment.orders if one.ended <= deployment.now]
        yield seed, deployment


@pytest.fixture(scope="module")
def histories():
    return list(played(any_failures, range(60)))


@pytest.mark.slow
def test_all_sides_that_the_server_hears_finish_each_order():
    """The run can choose a side only afterwards, from their replies."""
    for seed, deployment in played(one_split, range(60)):
        uncallable = [side for _, name, *side in one_split(seed).script if name == "cut_lines"]
        heard = set(range(len(deployment.sites))).difference(*uncallable)
        assert len(deployment.orders) == ROUNDS or not heard, seed
        assert all(heard <= order.replied for order in deployment.orders), seed


@pytest.mark.slow
def test_each_message_runs_at_most_once_and_ends_once(histories):
    for seed, deployment in histories:
        assert max(deployment.ran.values(), default=1) == 1, seed
        for number, order in enumerate(deployment.orders, 1):
            for node in order.asked:
                is_withdrawn = order.failed.get(node) == "timeout"
                count = len(deployment.answers[f"{number}/{node}"])
                assert count == (0 if is_withdrawn else 1), (seed, number, node)
                # Only the run's timeout can end the wait for a message that Flower has lost.
                assert deployment.sites[node].has_lost_message or not is_withdrawn, (seed, node)


def test_each_wait_has_a_deadline(histories):
    for seed, deployment in histories:
        times = deployment.outages
        outages = list(zip(times[::2], times[1::2], strict=False))
        assert all(ended - began <= OUTAGE_S + SLACK_S for began, ended in outages), seed
        assert deployment.longest_wait_s <= deployment.terms.turn_s + SLACK_S, seed
        for order in deployment.orders:
            stood_s = sum(max(0, min(b, order.ended) - max(a, order.began)) for a, b in outages)
            waited_s = order.ended - order.began - stood_s
            assert waited_s <= TIMEOUT_S + SLACK_S, seed


def test_the_histories_reach_the_rare_ways_of_the_machine(histories):
    log = "\n".join(line for _, deployment in histories for line in deployment.log)
    for text in ("Outage: ", "The outage is over", "cannot call", "are released", "has died"):
        assert text in log
    sites = [site for _, deployment in histories for site in deployment.sites]
    assert any(site.questions for site in sites)


def test_the_machine_has_no_clock_thread_or_socket():
    for path in Path(machine.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = {getattr(node, "module", None), *(one.name for one in node.names)}
                assert names.isdisjoint({"time", "threading", "socket", "asyncio", "log"}), path
