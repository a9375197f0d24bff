"""Measure what a hostile member, a stranger or a man in the middle can do to a run.

Seven nodes train in this process, each with a client thread and a gRPC peer on loopback.

- *member*: from round 3 on, the peer of one node misbehaves towards the others. Or it passes on a
  false initial model, after which no model at all may be missing. Or all have ``--direct``, and it
  announces false addresses, which nobody may dial outside the own subnet. That needs root and
  nftables, since it runs only in network namespaces without a way out.
- *stranger*: another process attacks the port of one peer during the whole run, without a key. This
  peer has its own process too, whose memory is measured.
- *middleman*: sits between the ServerApp and a peer in plain text, and forges, replays or withholds
  orders or reports. Nothing is trained here: each of them must arrive once, unchanged and in order.

A run is correct if

- it ends in time,
- all models that honest nodes got, and the result, equal those of the dense reference in which only
  models of the hostile member are missing, or none at all (float64, 1e-12),
- the result names no honest node as missing or failed.

The stranger succeeds by opening 5,000 valid connections, and by accepting no answer. Two other
attacks only slow the run down: a member that claims forever to wait for others, and a middleman
that withholds some of the data.

    python tests/stress/hostile.py [--seeds N] [--only TEXT]
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from unittest.mock import AsyncMock, patch

import grpc
import numpy as np
from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel.direct import MAX_ATTEMPTS
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support import nats
from support.apps import Calls, initial, local_update, play, quadratic_app, to_vector
from support.attacks import false_addresses, strangers
from support.attacks.members import BEHAVIOURS, HostilePeer, false_part
from support.attacks.orders import MIDDLEMEN, problems_with
from support.attacks.strangers import STRANGERS
from support.fuzz_peer import Peer, challenge_of, good_request, publish_good, running_peer, throw
from support.offices import Office
from support.reference import dense
from support.tunnels import running_relay
from support.workers import reset_peak

NODES, ROUNDS = 7, 9
CLOSE = {"rtol": 1e-12, "atol": 1e-12}
PEER_TIMEOUT_S, LIMIT_S, STOP_S = 2.0, 60.0, 60.0
CEILINGS = 12.0
"""The ``timeout`` of a run, in units of ``peer_timeout``."""
FALSE_INITIAL = "passes on a false initial model"
FALSE_ADDRESSES = "announces false addresses"
UNSOLVED = {
    "opens 5,000 connections that are valid",
    "accepts no answer",
}
"""Behaviours that may cost models of honest nodes; see docs/reference/security-model.md."""
STRATEGIES: dict[str, Callable[..., Decentralized]] = {
    "ring": lambda seed, **options: Gossip("ring", seed=seed, **options),
    "one-peer-exponential": lambda seed, **options: Gossip(
        "one-peer-exponential", seed=seed, **options
    ),
    "Teleportation, k = 4": lambda seed, **options: Teleportation(4, "ring", seed=seed, **options),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a run: its duration, the growth of the attacked process, and problems."""

    seconds: float
    grown_bytes: int
    problems: tuple[str, ...]


def run(
    behaviour: str,
    strategy: str,
    seed: int,
    peer_timeout_s: float = PEER_TIMEOUT_S,
    limit_s: float = LIMIT_S,
) -> Outcome:
    """Carry out one attack; ``seed`` draws the node that attacks or is attacked.

    A training that takes longer than ``limit_s`` is a problem too.
    """
    if behaviour in MIDDLEMEN:
        began = time.monotonic()
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        found = tuple(problems_with(behaviour, seed))
        grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        return Outcome(time.monotonic() - began, grown << 10, found)
    node = int(np.random.default_rng([seed, len(behaviour)]).integers(NODES))
    if behaviour == FALSE_ADDRESSES:
        return announce_false_addresses(strategy, seed, node, limit_s)
    made = STRATEGIES[strategy](
        seed,
        rounds_per_message=3,
        evaluate_every=ROUNDS,
        fraction_evaluate=0.0,
        peer_timeout=peer_timeout_s,
    )
    timeout_s = CEILINGS * peer_timeout_s
    if behaviour == FALSE_INITIAL:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        node = made.plan(NODES, ROUNDS).active(1)[0]
        lie = AsyncMock(side_effect=false_part)
        with (
            patch("flwr_gossip.strategies.planning.initial_model.MIN_PASSED_BYTES", 0),
            HostilePeer(lie, first=None) as peer,
        ):
            seconds, problems = train(made, timeout_s, node, peer.local_address, limit_s)
        if not lie.called:
            problems += ("nobody asked it for the initial model",)
        grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        return Outcome(seconds, grown << 10, problems)
    if behaviour in BEHAVIOURS:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        with HostilePeer(BEHAVIOURS[behaviour]) as peer:
            seconds, problems = train(
                made, timeout_s, node, peer.local_address, limit_s, guilty=node
            )
        grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
        return Outcome(seconds, grown << 10, problems)
    with ExitStack() as stack:
        tls = None
        if STRANGERS[behaviour].tls:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            office = Office(Path(folder))
            tls = office.issue("127.0.0.1", ca=office.ca)
        attacked = stack.enter_context(running_peer(*security_options(tls)))
        recorded = b"" if tls else used_request(attacked)
        reset_peak(attacked.process.pid)
        before, _ = attacked.memory()
        with stranger(behaviour, attacked.address, recorded) as ended:
            seconds, problems = train(
                made, timeout_s, node, attacked.local, limit_s, tls=tls, pause_s=0.2
            )
        _, most = attacked.memory()
    return Outcome(seconds, most - before, (*problems, *ended))


def announce_false_addresses(strategy: str, seed: int, node: int, limit_s: float) -> Outcome:
    """Train once for each false address; the outcome has the longest run."""
    outcomes, problems = [], []
    # A new process, so that all of its threads are in the namespace.
    spawn = multiprocessing.get_context("spawn")
    with (
        false_addresses.victims() as (machine, listeners),
        machine.inside(),
        ProcessPoolExecutor(1, spawn) as process,
    ):
        for name, listener in listeners.items():
            arguments = strategy, seed, node, limit_s, machine.address, listener.getsockname()
            outcomes.append(process.submit(train_with_claim, *arguments).result())
            problems += outcomes[-1].problems
            problems += false_addresses.harm_to(name, listener, (NODES - 1) * MAX_ATTEMPTS)
    grown = sum(outcome.grown_bytes for outcome in outcomes)
    return Outcome(max(outcome.seconds for outcome in outcomes), grown, tuple(problems))


def train_with_claim(
    strategy: str, seed: int, node: int, limit_s: float, host: str, claim: tuple[str, int]
) -> Outcome:
    """Train with a relay at ``host``, and peers that have ``--direct``; ``node`` lies to them."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        loop, running = LoopThread.acquire(), running_relay(folder, address=HostPort(host, 0))
        stack.callback(loop.release)
        relay = loop.run(running.__aenter__())
        stack.callback(lambda: loop.run(running.__aexit__(None, None, None)))
        os.environ.update({TOKEN_VARIABLE: relay.token.text, "no_proxy": host})
        stack.enter_context(false_addresses.claiming(node, claim))
        peer = stack.enter_context(PeerHost(own_key=True, direct=True))
        made = STRATEGIES[strategy](seed, fraction_evaluate=0.0, relay=relay.address)
        seconds, problems = train(made, 4 * limit_s, node, peer.local_address, limit_s, direct=True)
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    return Outcome(seconds, grown << 10, problems)


def train(
    strategy: Decentralized,
    timeout_s: float,
    node: int,
    local_address: str,
    limit_s: float,
    *,
    guilty: int | None = None,
    tls: TlsFiles | None = None,
    pause_s: float = 0.0,
    direct: bool = False,
) -> tuple[float, tuple[str, ...]]:
    """Run ``strategy`` with ``node`` at the peer with this address; return seconds and problems.

    Each training takes ``pause_s``. Without a ``guilty`` node no model may be missing.
    """
    calls = Calls()
    app = quadratic_app(calls, before_train=lambda node, round: time.sleep(pause_s))
    with ExitStack() as stack:
        hosts = [PeerHost(tls=tls, own_key=direct, direct=direct) for _ in range(NODES - 1)]
        peers = [stack.enter_context(host).local_address for host in hosts]
        peers.insert(node, local_address)
        grid = {"max_workers": NODES, "node_config": lambda node: {"gossip-peer": peers[node]}}
        began = time.monotonic()
        try:
            start = (NODES, ROUNDS, initial("float64"))
            result = play(strategy, app, *start, grid=grid, timeout=timeout_s)
            problems = tuple(problems_in(result, calls, guilty))
        except Exception as error:  # a run must survive every behaviour
            problems = (f"{error!r:.500}",)
        seconds = time.monotonic() - began
    if seconds > limit_s:
        problems += (f"took {seconds:.0f} s",)
    return seconds, problems


def security_options(tls: TlsFiles | None) -> tuple[str, ...]:
    """Return the options of ``flwr-gossip peer`` for mutual TLS, or for none."""
    if tls is None:
        return ("--insecure",)
    files = {"certfile": tls.certfile, "keyfile": tls.keyfile, "ca-certfile": tls.ca_certfile}
    return tuple(f"--ssl-{name}={path}" for name, path in files.items())


def used_request(peer: Peer) -> bytes:
    """Return a request of another run that this peer has served."""
    publish_good(peer)
    request = good_request(peer.address, challenge_of(peer)).SerializeToString()
    with grpc.insecure_channel(peer.address) as channel:
        if throw(channel, "/flwr_gossip.peers.Peer/Fetch", False, [request]) != "SERVED":
            raise RuntimeError("the peer does not serve a valid request")
    return request


@contextmanager
def stranger(behaviour: str, address: str, recorded: bytes) -> Iterator[list[str]]:
    """Attack the peer at ``address``; the list says at the end if the attack stopped early."""
    command = [sys.executable, strangers.__file__, behaviour, address, recorded.hex()]
    ended: list[str] = []
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            if process.stdout is not None:
                process.stdout.readline()  # the attack is under way
            yield ended
            _, errors = process.communicate(timeout=STOP_S)
            if process.returncode:
                ended.append(f"the stranger ended: {errors[-300:] or process.returncode}")
        finally:
            process.kill()


def problems_in(result: GossipResult, calls: Calls, guilty: int | None) -> Iterator[str]:
    """Yield the effects on honest nodes."""
    if result.plan is None:
        yield "the result has no plan"
        return
    if blamed := {one.holder for one in result.missing_models} - {guilty}:
        first = next(one for one in result.missing_models if one.holder in blamed)
        yield f"models of honest nodes {sorted(blamed)} are missing: {first}"
    if failed := result.failures.keys() - {guilty}:
        yield f"honest nodes {sorted(failed)} failed: {result.failures[min(failed)][0]:.300}"
    if long := [one.reason for one in result.missing_models if len(one.reason) > 1000]:
        yield f"a reason has {len(long[0])} characters"
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    x0 = to_vector(initial("float64"))
    z = [dense(result.plan, x0, local_update, t, missing) for t in range(ROUNDS + 1)]
    for (node, round), given in sorted(calls.given.items()):
        slot = result.plan.slot(node, round)
        expected = z[round - 1][slot or 0]
        if node != guilty and not np.allclose(given, expected, **CLOSE):
            yield f"node {node} was given another model in round {round}"
    honest = {(node, t) for t in range(1, ROUNDS + 1) for node in result.plan.active(t)}
    if skipped := {pair for pair in honest - calls.given.keys() if pair[0] != guilty}:
        yield f"honest nodes did not train: {sorted(skipped)[:5]}"
    served = z[ROUNDS][list(result.served_slots)].mean(axis=0)
    if result.served_round != ROUNDS or not np.allclose(to_vector(result.arrays), served, **CLOSE):
        yield f"another result, of round {result.served_round}"


def main() -> None:
    """Run all behaviours and print a table; the exit status is 1 if a run was not correct.

    Those in ``UNSOLVED`` do not count.
    """
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", default="", help="only rows of the table with this text")
    parser.add_argument("--quick", action="store_true", help="1 seed")
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.CRITICAL)  # the result of a run has its problems
    console = Console(width=None if sys.stdout.isatty() else 110)
    table = Table("who", "behaviour", "correct", "median, s", "longest, s", "memory, MB")
    failed = False
    rows = [("member", name) for name in (*BEHAVIOURS, FALSE_INITIAL)]
    if reason := nats.why_not():
        console.print(f"Skipping the member that {FALSE_ADDRESSES}: {reason}", markup=False)
    else:
        rows.append(("member", FALSE_ADDRESSES))
    rows += [("stranger", name) for name in STRANGERS]
    rows += [("middleman", name) for name in MIDDLEMEN]
    for who, name in [row for row in rows if options.only in " ".join(row)]:
        outcomes = []
        for seed in range(1 if options.quick else options.seeds):
            strategy = list(STRATEGIES)[seed % len(STRATEGIES)]
            outcomes.append(run(name, strategy, seed))
            print(name, strategy, f"{outcomes[-1].seconds:.1f} s", file=sys.stderr)
            for problem in outcomes[-1].problems:
                console.print(f"{name}, {strategy}, seed {seed}: {problem}", markup=False)
        seconds = [one.seconds for one in outcomes]
        right = sum(not one.problems for one in outcomes)
        failed |= right < len(outcomes) and name not in UNSOLVED
        table.add_row(
            who,
            name,
            f"{right}/{len(outcomes)}",
            *(f"{median(seconds):.1f}", f"{max(seconds):.1f}"),
            f"{max(one.grown_bytes for one in outcomes) / 1e6:.0f}",
        )
    console.print(table)
    sys.exit(failed)


if __name__ == "__main__":
    main()
