"""No option changes the result of a federation in silence, however awkward the federation is.

Each seed draws one. An option must leave each array and metric of its plain run as it is, or add a
warning that names it. For more draws, set ``FLWR_GOSSIP_TEST_SEEDS=200``.
"""

import logging
import os
import re
from dataclasses import dataclass, replace

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.simulation import Network
from support.apps import peers, play
from support.secure_sites import tls_peers

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

SEEDS = range(int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", "12")))
KINDS = ("serverless", "graph file", "complete", "teleportation")
EXTREMES = ("-min", "-max")  # each is one site's value, which a secure sum must hide
ROUNDS = 10
RESUMED_AFTER = 5
RATE, LATE_RATE = 0.5, 0.3


@dataclass(frozen=True)
class Federation:
    """Sites that each pull the model toward their own target."""

    kind: str
    is_ordinary: bool
    names: list
    sizes: np.ndarray
    targets: np.ndarray
    failures: frozenset  # (site, round)
    slowness: float  # of the largest site
    segment: int
    average_every: int | None


def draw(seed):
    rng = np.random.default_rng(seed)
    count = int(rng.integers(6, 8))
    ordinary = Federation(
        kind=KINDS[seed % len(KINDS)],
        is_ordinary=True,
        names=[f"site-{site}" for site in range(count)],
        sizes=rng.integers(90, 110, count),
        targets=rng.uniform(1, 2, (count, 6)) * [1, 1, 1, -1, -1, -1],
        failures=frozenset(),
        slowness=1.0,
        segment=(3, 4, ROUNDS)[rng.integers(3)],
        average_every=(None, RESUMED_AFTER, 1)[seed // len(KINDS) % 3],
    )
    if seed % 3 == 2:
        return ordinary
    largest, smallest, failing = rng.permutation(count)[:3]
    sizes = ordinary.sizes.copy()
    sizes[largest] *= rng.choice([8, 30, 100])
    sizes[smallest] = rng.choice([0, 1])
    first = int(rng.integers(1, 5))
    rounds = range(first, first + rng.choice([0, 1, 5, 7, ROUNDS]))
    return replace(
        ordinary,
        is_ordinary=False,
        names=[f"site-{number}" for number in rng.permutation(count) + 7],
        sizes=sizes,
        targets=ordinary.targets * 10 ** np.array([-6, 9, *rng.uniform(-6, 9, 4)]),
        failures=frozenset((failing, round) for round in rounds),
        slowness=rng.uniform(5, 10),
    )


def client_app(federation, given):
    app = ClientApp(mods=[gossip_mod])

    def metrics(site, model):
        size = int(federation.sizes[site])
        found = {"fit": float(np.mean(model / federation.targets[site])), "num-examples": size}
        if not federation.is_ordinary:
            found["hits"] = size * (site + 2) // 10
        return MetricRecord(found)

    @app.train()
    def train(message, context):
        site, config = context.node_config["site"], message.content["config"]
        round = config["server-round"]
        if (site, round) in federation.failures:
            raise RuntimeError("the site is down")
        model = given[site, round] = from_record(message.content["arrays"])["columns"]
        rate = config["rate" if round <= RESUMED_AFTER else "late-rate"]
        if federation.sizes[site]:
            model = model + rate * (federation.targets[site] - model)
        content = {
            "arrays": ArrayRecord({"columns": Array(model)}),
            "metrics": metrics(site, model),
        }
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        model = from_record(message.content["arrays"])["columns"]
        content = {"metrics": metrics(context.node_config["site"], model)}
        return Message(RecordDict(content), reply_to=message)

    return app


def pooled(replies, key):
    rows = [reply["metrics"] for reply in replies]
    total = sum(row[key] for row in rows)
    metrics = MetricRecord({"fit": sum(row["fit"] * row[key] for row in rows) / total})
    if "hits" in rows[0]:
        metrics["accuracy"] = sum(row["hits"] for row in rows) / total
    return metrics


def strategy_of(federation, folder, **options):
    if federation.kind == "flower":
        return FedAvg(evaluate_metrics_aggr_fn=pooled)
    if federation.kind == "serverless":
        return serverless(FedAvg(evaluate_metrics_aggr_fn=pooled), folder="", **options)
    options = {"folder": "", "evaluate_every": ROUNDS, **options}
    if federation.kind == "teleportation":
        return Teleportation(4, average_every=federation.average_every, **options)
    if federation.kind == "complete":
        return Gossip("complete", weighting="examples", **options)
    ring = zip(federation.names, np.roll(federation.names, 1), strict=True)
    (folder / "ring.csv").write_text("".join(f"{one},{other}\n" for one, other in ring))
    return Gossip(f"edges:{folder / 'ring.csv'}", average_every=federation.average_every, **options)


@dataclass
class Run:
    numbers: dict  # (the name of an array or a metric, where it stands) -> its value
    given: dict  # (site, round) -> the model that it got
    warnings: list


@pytest.fixture
def run(tmp_path, caplog):
    def run(federation, rounds=ROUNDS, late_rate=LATE_RATE, hosts=(), network=None, **options):
        def node_config(site):
            config = {"site": site, "peer-name": federation.names[site]}
            return config | ({"gossip-peer": hosts[site].local_address} if hosts else {})

        caplog.clear()
        given = {}
        result = play(
            strategy_of(federation, tmp_path, **options),
            client_app(federation, given),
            len(federation.names),
            rounds,
            ArrayRecord({"columns": Array(federation.targets[0] / 4)}),
            grid={"node_config": node_config, "network": network, "max_workers": len(hosts) or 1},
            train_config=ConfigRecord({"rate": RATE, "late-rate": late_rate}),
        )
        numbers = {("columns", "model"): result.arrays["columns"].numpy()}
        for stage in ("train", "evaluate"):
            for round, record in getattr(result, f"{stage}_metrics_clientapp").items():
                numbers |= {(name, f"{stage} {round}"): value for name, value in record.items()}
        warnings = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
        return Run(numbers, given, warnings)

    return run


def assert_same_or_named(plain, other, hidden=()):
    new_warnings = " ".join(set(other.warnings) - set(plain.warnings))
    for (name, place), value in plain.numbers.items():
        if name.endswith(hidden):
            assert (name, place) not in other.numbers
        elif repr(name.removesuffix("-weighted")) not in new_warnings:
            found = other.numbers.get((name, place), np.nan)
            np.testing.assert_allclose(found, value, rtol=1e-5, err_msg=f"{name}, {place}")


def seeds_of(*kinds, every=1):
    seeds = [seed for seed in SEEDS if draw(seed).kind in kinds]
    return pytest.mark.parametrize("seed", seeds[::every])


@pytest.mark.slow
@seeds_of("serverless")
def test_the_plain_run_is_flowers(seed, run):
    federation = draw(seed)
    assert_same_or_named(run(replace(federation, kind="flower")), run(federation))


@pytest.mark.slow
@seeds_of("graph file")
def test_a_site_mixes_with_its_neighbours_by_name(seed, run):
    federation = replace(draw(seed), failures=frozenset(), average_every=None)
    first = federation.targets[0] / 4
    trained = first + RATE * (federation.targets - first) * (federation.sizes > 0)[:, None]
    mixed = sum(np.roll(trained, shift, axis=0) for shift in (-1, 0, 1)) / 3
    given = run(federation, rounds=2).given
    np.testing.assert_allclose([given[site, 2] for site in range(len(mixed))], mixed)


@pytest.mark.slow
@seeds_of("serverless", "complete")
def test_secure(seed, run):
    federation = draw(seed)
    secure = run(federation, secure=True)
    assert_same_or_named(run(federation), secure, EXTREMES)
    assert not (federation.is_ordinary and secure.warnings)


@pytest.mark.slow
@seeds_of(*KINDS)
def test_a_resume_with_a_corrected_rate(seed, run, tmp_path):
    federation = draw(seed)
    run(federation, RESUMED_AFTER, late_rate=9.0, checkpoint=tmp_path / "checkpoint")
    resumed = run(federation, resume=tmp_path / "checkpoint")
    assert_same_or_named(run(federation), resumed)
    if federation.is_ordinary:  # with a callback, one warning lists what was restored
        assert len(resumed.warnings) == (federation.kind == "serverless")


@pytest.mark.slow
@seeds_of(*KINDS)
def test_real_peers_with_longer_segments(seed, run, tmp_path):
    federation = draw(seed)
    plain = run(federation)
    assert not (federation.is_ordinary and plain.warnings)
    count = len(federation.names)
    is_masked = federation.kind == "serverless"  # but only with TLS
    with tls_peers(count, tmp_path) if is_masked else peers(count) as hosts:
        real = run(federation, hosts=hosts, rounds_per_message=federation.segment)
    assert_same_or_named(plain, real)
    assert not (federation.is_ordinary and real.warnings)


@pytest.mark.slow
@seeds_of("serverless", "complete", every=3)
def test_secure_over_real_peers(seed, run, tmp_path):
    federation = draw(seed)
    with tls_peers(len(federation.names), tmp_path) as hosts:
        assert_same_or_named(run(federation), run(federation, hosts=hosts, secure=True), EXTREMES)


def largest_site(federation):
    return federation.names[federation.sizes.argmax()]


def largest_node(federation):
    return sorted(federation.names).index(federation.names[federation.sizes.argmax()])


def with_slow_site(federation, slowness):
    is_largest = np.arange(len(federation.sizes)) == largest_node(federation)
    return Network.lan(compute_s=np.where(is_largest, slowness, 1.0).tolist())


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2, 6])  # both kinds with exact averages; 2 is ordinary
def test_wait_for_converges_to_the_plain_result(seed, run):
    federation = draw(seed)
    network = with_slow_site(federation, federation.slowness)
    hasty = run(federation, 100, RATE, network=network, wait_for=0.7, evaluate_every=100)
    limit = np.average(federation.targets, axis=0, weights=federation.sizes)
    np.testing.assert_allclose(hasty.numbers["columns", "model"], limit, rtol=0.005)
    assert not (federation.is_ordinary and hasty.warnings)


@pytest.mark.slow
@seeds_of("serverless", "complete", every=3)
def test_wait_for_names_the_share_of_a_site_that_is_too_slow(seed, run):
    federation = replace(draw(seed), failures=frozenset())
    hasty = run(federation, 45, network=with_slow_site(federation, 40), wait_for=0.7)
    share = federation.sizes.max() / federation.sizes.sum()
    says = rf"wait_for has lost {100 * share:.3g} % .* {largest_site(federation)}\b"
    assert any(re.search(says, one) for one in hasty.warnings)
    assert not any("has 0 % of the training" in one for one in hasty.warnings)  # of a guessed size


@pytest.mark.slow
def test_wait_for_says_that_a_slow_large_site_needs_more_rounds(run, caplog):
    caplog.set_level(logging.INFO, "flwr")
    federation = replace(draw(0), failures=frozenset())
    run(federation, 20, network=with_slow_site(federation, 8), wait_for=0.7)
    assert re.search(rf"older models of {largest_site(federation)} .* plan more", caplog.text)


@pytest.mark.slow
def test_wait_for_names_the_statistics_that_lack_a_large_site(run):
    federation = draw(0)
    options = {"wait_for": 0.7, "roles": {"columns": "statistics"}}
    hasty = run(federation, network=with_slow_site(federation, 3), **options)
    says = rf"without the late {largest_site(federation)}, .*: columns"
    assert any(re.search(says, one) for one in hasty.warnings)


def test_names_that_reorder_the_devices_of_a_network_get_a_warning(run):
    found = run(draw(0), 1, network=Network.home())
    assert any("alphabetical order: site-10, site-11" in one for one in found.warnings)
