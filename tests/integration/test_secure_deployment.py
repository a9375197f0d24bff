"""Test the deployment of the guide, in which the ServerApp is killed, and later a machine.

The commands, their environment and the proxy are those of ``examples/multi_machine``. SuperNodes
authenticate themselves. Leases bypass the proxy, so an ordinary message has a model of 20 MB.

The SuperLink sends no error replies for offline nodes, as in Flower 1.43. After the ServerApp was
killed, a second run resumes the training. In this run, a machine is killed after two segments. The
peer of a fourth SuperNode has a certificate from another CA. All save the final models, also the
machine that is started again after the end, and after a restart of the SuperLink.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from flwr_gossip.server_free.runs.saved_models import ModelInfo, list_models
from harness.local_processes import free_port, private_folder, read, wait_until
from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import APP, CLOSE, Case, Outcome, Played, check_numbers, play
from integration.processes import kill_all, play_until_killed
from support.local_flower import LocalError, Program, run_app
from support.local_servers import ONE_PORT
from support.needs_nginx import require_nginx
from support.services import NGINX, Services, issue

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500), pytest.mark.xdist_group("sites")]

NAMES = ("hospital-a", "hospital-b", "hospital-c", "stranger")
LOST = 2
WITH_STRANGER = {pair for name in NAMES[:2] for pair in [(name, "stranger"), ("stranger", name)]}
SEGMENT, ROUNDS = 3, 9
LARGE = 5_000_000
RESUMED = Case(
    "resumed",
    "gossip",
    {
        "topology": "ring",
        "min_available_nodes": 3,
        "rounds_per_message": SEGMENT,
        "evaluate_every": 2 * SEGMENT,
        "peer_timeout": 10.0,
    },
    rounds=ROUNDS,
    size=LARGE // 10,
    timeout=3600.0,
)
REFUSED = Case(
    "refused",
    "gossip",
    {"topology": "ring", "min_available_nodes": 3},
    last=True,
)


@dataclass(frozen=True, slots=True)
class Runs:
    """What happened after the first run was killed."""

    second: Played
    saved: dict[Path, ModelInfo]  # the final models at the nodes
    registered: list[int]  # Flower's ids of the nodes
    returned: int  # the id of the lost node after the restart of the SuperLink

    @property
    def outcome(self) -> Outcome:
        """The outcome of the training that was resumed."""
        return self.second.outcomes["resumed"]

    @property
    def resumed_after(self) -> int:
        """The round after which the second run went on."""
        (round,) = re.findall(r"Resuming after round (\d+) of the run in", self.second.run.text)
        return int(round)


@pytest.fixture(scope="module")
def services() -> Iterator[Services]:
    """The services, of which only the proxy runs yet. Flower 1.38 and 1.39 need none."""
    with private_folder() as folder, ExitStack() as stack:
        port = free_port()
        public = port if ONE_PORT and NGINX is None else free_port()
        services = Services(folder, f"127.0.0.1:{public}", port)
        issue(services.keys, "superlink", "localhost", "127.0.0.1")
        for name in (*NAMES, "unregistered"):
            services.issue_site(name, "127.0.0.1")
        if ONE_PORT and NGINX is not None:
            stack.enter_context(services.proxy())
        yield services


@pytest.fixture(scope="module")
def runs(services: Services) -> Iterator[Runs]:
    """The results of the runs. The SuperLink stays up for the tests."""
    folder = services.folder
    link = services.link
    models = folder / "models"
    theirs = folder / "theirs"
    issue(theirs, "stranger", "127.0.0.1")
    files = {"certfile": "stranger.pem", "keyfile": "stranger.key", "ca-certfile": "ca.pem"}
    strange = [f"--ssl-{option}={theirs / file}" for option, file in files.items()]
    silent = [sys.executable, str(Path(__file__).with_name("silent_superlink.py"))]
    with ExitStack() as stack:
        server = stack.enter_context(services.superlink(silent))

        def start(partition: int) -> Program:
            name = NAMES[partition]
            options = [f"--save-models={models}", *(strange if name == "stranger" else ())]
            return stack.enter_context(site(services, name, partition, *options))

        with ThreadPoolExecutor(2) as pool:
            ids = list(pool.map(services.register, NAMES))
            nodes = list(pool.map(start, range(len(NAMES))))

        def watch(line: str) -> None:
            if f"[ROUND {2 * SEGMENT}/{ROUNDS}]" in line:
                kill_all(nodes[LOST])

        checkpoint = str(folder / "run")
        resumed = replace(RESUMED, hidden=(ids[3],), config={"holds": str(folder)})
        first = replace(resumed, options={**RESUMED.options, "checkpoint": checkpoint})
        second_run = replace(resumed, options={**RESUMED.options, "resume": checkpoint})
        second_run = replace(second_run, plain=(ids[3], LARGE))
        play_until_killed(link, first, after=SEGMENT, before=2 * SEGMENT)
        (folder / f"{LOST}-{2 * SEGMENT + 1}").touch()  # or the run might end before the kill
        cases = [second_run, replace(REFUSED, hidden=(ids[LOST],))]
        second = play(link, cases, timeout_s=500.0, on_line=watch, check=False)
        server.stop()
        stack.enter_context(services.superlink())

        def is_back() -> bool:
            # Flower refuses a node whose last heartbeat has not expired. systemd tries again too.
            try:
                nodes[LOST] = start(LOST)
            except LocalError as error:
                print(error)
            return nodes[LOST].running

        assert wait_until(is_back, 120.0)
        returned = nodes[LOST]
        files_of_lost = f"*-node-{LOST}.safetensors"
        assert wait_until(lambda: any(models.glob(files_of_lost)), 300.0), read(returned.log)
        with ThreadPoolExecutor() as pool:
            list(pool.map(Program.stop, nodes))
        yield Runs(second, list_models(models), ids, flower_id(returned))


def site(services: Services, name: str, partition: int, *peer_options: str) -> Program:
    """Start a site on free ports, with its name as its identity."""
    config = f'partition-id={partition} num-partitions={len(NAMES)} peer-name="{name}"'
    options = ["--port", str(free_port()), "--node-config", config]
    address = f"127.0.0.1:{free_port()}"
    return services.site(name, address, partition, len(NAMES), peer_options, options)


def flower_id(node: Program) -> int:
    found = re.search(r"SuperNode ID: (\d+)", read(node.log))
    assert found is not None
    return int(found[1])


def test_a_model_of_20_mb_passes_the_public_port(services: Services, runs: Runs) -> None:
    if ONE_PORT:
        require_nginx()
        requests = read(services.folder / "nginx" / "access.log")
        assert '/v1/fleet/push-object HTTP/1.1" 200' in requests
    assert runs.outcome.arrays.size == RESUMED.size
    trained = local_update(to_vector(initial(LARGE)), NAMES.index("stranger"), 1)
    np.testing.assert_allclose(runs.outcome.models["plain"], trained, **CLOSE)
    assert runs.second.run.bytes_to_nodes >= 20_000_000
    assert 20_000_000 <= runs.second.run.bytes_from_nodes < 21_000_000  # the rest uses the leases


@pytest.mark.usefixtures("runs")
def test_flwr_run_is_refused_at_the_public_port(services: Services) -> None:
    if ONE_PORT:
        require_nginx()
    with pytest.raises(LocalError, match="the app was not started") as refusal:
        run_app(APP, replace(services.link, address=services.public), timeout_s=200.0)
    # The public port of older releases speaks only gRPC, which `flwr run` does not.
    refusal.match("403 Forbidden" if ONE_PORT else "SuperLink is unavailable")


@pytest.mark.usefixtures("runs")
def test_an_unregistered_supernode_is_refused(services: Services) -> None:
    with pytest.raises(LocalError, match="Failed to activate SuperNode"):
        site(services, "unregistered", 0).stop()


@pytest.mark.usefixtures("runs")
def test_a_supernode_without_a_key_is_refused(services: Services) -> None:
    """Without authentication, Flower would let it register itself."""
    options = ["--port", str(free_port()), "--auth-supernode-private-key="]
    with pytest.raises(LocalError, match="SuperNode authentication is enabled"):
        services.site("unregistered", f"127.0.0.1:{free_port()}", 0, 1, (), options).stop()


def test_registrations_outlast_a_restart_of_the_superlink(runs: Runs) -> None:
    assert runs.returned == runs.registered[LOST]


def test_a_second_run_continues_after_the_last_checkpoint(runs: Runs) -> None:
    done, given = runs.resumed_after, runs.outcome.given
    assert SEGMENT <= done < 2 * SEGMENT
    # The app's list of trainings is restored, so it has each round once.
    always = {(node, t) for node in range(3) if node != LOST for t in range(1, ROUNDS + 1)}
    assert always <= given.keys()
    assert {(LOST, t) for t in range(1, done + 1)} <= given.keys()


def test_resumed_and_surviving_nodes_have_the_numbers_of_the_reference(runs: Runs) -> None:
    outcome = runs.outcome
    check_numbers(RESUMED, outcome, outcome.plan, outcome.missing)
    assert {(node, ROUNDS) for node in range(3) if node != LOST} <= outcome.evaluated.keys()
    assert outcome.raw["traffic"]["bytes_between_clients"] > 0


def test_all_save_the_final_model_also_a_machine_that_was_away(runs: Runs) -> None:
    assert sorted(path.stem[-7:] for path in runs.saved) == ["-node-0", "-node-1", "-node-2"]
    (shown,) = re.findall(r"The final model has the digest (\w+)\.", runs.second.run.text)
    for path, info in runs.saved.items():
        assert info.digest.startswith(shown) and info.round == ROUNDS
        assert bool(info.metrics) == (not path.stem.endswith(f"-{LOST}"))
        model = np.concatenate([array.ravel() for array in load_file(path).values()])
        np.testing.assert_allclose(np.sort(model), np.sort(runs.outcome.arrays), **CLOSE)


def test_a_dead_machine_is_noticed_although_flower_does_not_report_it(runs: Runs) -> None:
    """Otherwise the run would wait an hour for its reply."""
    assert runs.outcome.failures.keys() == {LOST}
    (reason, *_) = runs.outcome.failures[LOST]
    # The reason depends on who notices it first: the server or another client.
    assert re.search("the node is offline|could not be reached", reason)


def test_a_peer_with_a_certificate_of_another_ca_is_named(runs: Runs) -> None:
    error = runs.second.errors["refused"]
    assert re.match("PeerUnreachable: .* is online, but .* cannot reach its peer", error)
    pairs = re.findall(r"(\S+) +(\S+) +127\.0\.0\.1:\d+ +certificate +unknown CA", error)
    assert set(pairs) == WITH_STRANGER


def test_an_error_ends_the_run_and_is_logged_once(runs: Runs) -> None:
    run, error = runs.second.run, runs.second.errors["refused"]
    assert run.status == "finished:failed"
    first, *_ = error.splitlines()
    assert len(re.findall(f"{re.escape(first)}$", run.text, re.MULTILINE)) == 1
