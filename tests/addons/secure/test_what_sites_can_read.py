"""Under ``serverless``, a site can read only the global models and what the strategy sends to it.

Each seed draws a project, which runs on real peers with the default masks. Between any two orders,
each site also asks the other peers for their models. Whatever a site has seen is compared by value
with the models that plain Flower gives it.
"""

import random
import re
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

import numpy as np
import pytest

from flwr_gossip import serverless
from flwr_gossip.server_free.peers.server.store import Store
from support.apps import over_grpc
from support.drawn_projects import LAYERS, MEANS, NOISES, TAG, Federation, Project, draw
from support.secure_sites import tls_peers
from support.sightings import ASKED, Watcher
from support.stateful_sites import Killed, mortal

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("running_clock", "patient_probes", "patient_fetches"),
]

SEEDS = range(16)
TOLERANCE = 1e-4
"""For rounding. Two different models are more than 0.01 apart."""
ORDER = re.compile(r"(before|after) (training|evaluation|tasks) (\d+)")


@dataclass(frozen=True)
class Crash:
    """The ServerApp dies at the ``step``-th beginning or end of an order after round 2's training.

    In the resumed run, ``site`` is "back", "broken" (its trainings fail) or "gone".
    """

    step: int
    site: int
    fate: str


def draw_crash(seed, project):
    if seed % 3 == 0:
        return None
    rng = random.Random(f"crash {seed}")
    fate = ("gone", "broken", "gone", "back")[seed // 3 % 4]
    return Crash(rng.randint(1, 5), rng.choice(project.sample(2, trains=True)), fate)


def deploy(project, folder, crash=None, has_checkpoint=False):
    """Run a project on real peers; return the federation, the final model and the sightings."""
    steps = []  # since the training of round 2 has ended

    def dies_at(step):
        if not (order := ORDER.fullmatch(step)):
            return False
        if order[1] == "after":
            watcher.search_stores()
            watcher.ask_around()
        if steps or (step.startswith("after training") and int(order[3]) >= 2):
            steps.append(step)
        if crash is None or watcher.run:
            return False
        return len(steps) > crash.step or step == f"after training {project.rounds}"

    def run(**options):
        with mortal(dies_at):
            return federation.run(partial(serverless, folder="", **options))

    saved = folder / "checkpoint"
    with tls_peers(project.sites, folder, store=lambda site: Store(folder / f"{site}")) as hosts:
        watcher = Watcher(project, hosts)
        federation = Federation(project, over_grpc(hosts), watcher.on_message)
        with watcher.watching():
            if crash is None:
                final = run(checkpoint=saved) if has_checkpoint else run()
            else:
                with pytest.raises(Killed):
                    run(checkpoint=saved)
                watcher.next_run()
                patience = {}
                if crash.fate == "broken":
                    federation.broken.add(crash.site)
                elif crash.fate == "gone":
                    federation.gone.add(crash.site)
                    hosts[crash.site].stop()
                    patience = {"join_timeout": 5, "peer_timeout": 2}
                final = run(resume=saved, **patience)
        watcher.search_stores()
    return federation, final, watcher.sightings


def allowed_layers(project, site, calls, finals):
    """Return the layers that the contract lets a site read."""
    models = [project.initial(), *finals]
    for call in calls:
        if call.site == site or project.hands_out_global_model(call.trains):
            models.append(call.model)
        if call.site == site and call.trains:
            models.append(project.trained(call.model, site, call.round))
    return np.array([layer for model in models for layer in model], float)


def is_among(numbers, layers):
    return any(np.abs(layer - numbers).max() < TOLERANCE for layer in layers)


class Origins:
    """Tells of which trainings a layer is a mean, from the random direction of each."""

    def __init__(self, project):
        rounds = range(1, project.rounds + 1)
        self.trainings = list(product(LAYERS, range(project.sites), rounds))
        directions = [project.update(*training) for training in self.trainings]
        directions += [project.noise_of(*key) for key in product(LAYERS, rounds)]
        basis = np.array([*directions, *project.initial()])
        self.inverse = np.linalg.pinv(basis[:, TAG.size :].T)

    def of(self, numbers):
        """Return the layer, the latest round that is in it, and that round's sites."""
        shares = zip(self.trainings, self.inverse @ numbers[TAG.size :], strict=False)
        found = [training for training, share in shares if abs(share) > TOLERANCE]
        layer, _, last = max(found, key=lambda training: training[2], default=(0, 0, 0))
        return layer, last, frozenset(site for _, site, round in found if round == last)


def forbidden(project, sightings, calls, finals):
    """Describe the sightings that the contract does not allow."""
    origins, found = Origins(project), []
    allowed = [allowed_layers(project, site, calls, finals) for site in range(project.sites)]
    for site, run, way, detail, numbers in sightings:
        if not is_among(numbers, allowed[site]):
            layer, round, sites = origins.of(numbers)
            found.append(
                f"run {run}: site {site} has layer {layer} of the sites {sorted(sites)} in round "
                f"{round}; {way}: {detail}"
            )
    return found


def summed_again(project, sightings, crash):
    """Describe the means that sites have read before the crash, and without its site afterwards."""
    origins, before, after = Origins(project), set(), set()
    for sighting in sightings:
        if sighting.site != crash.site or crash.fate != "gone":
            (after if sighting.run else before).add(origins.of(sighting.numbers))
    return [
        f"layer {layer} of round {round} has the sites {sorted(sites)}, and had {crash.site} too"
        for layer, round, sites in after - before
        if len(sites) > 1 and (layer, round, sites | {crash.site}) in before
    ]


def assert_watched(project, sightings, calls):
    """Check that the sightings have what must be there, so that a blind watcher cannot pass."""
    ways = {sighting.way for sighting in sightings}
    assert ways >= {"order", "published", "fetched", "stored"}
    for site in range(project.sites):
        seen = [sighting.numbers for sighting in sightings if sighting.site == site]
        given = (layer for call in calls if call.site == site for layer in call.model)
        assert all(is_among(layer, seen) for layer in given), site


def check(project, crash, folder, has_checkpoint=False):
    """Run a project, check the contract, and return its federation."""
    flower = Federation(project)
    expected = flower.run()
    ours, final, sightings = deploy(project, folder, crash, has_checkpoint)
    assert max(call.round for call in ours.calls) == project.rounds
    assert_watched(project, sightings, ours.calls)

    calls = flower.calls
    if crash is None or crash.fate == "back":
        np.testing.assert_allclose(final, expected, atol=TOLERANCE)
    else:  # without the site, the later models are not Flower's
        calls += ours.calls
    faults = forbidden(project, sightings, calls, [expected, final])
    if crash:
        faults += summed_again(project, sightings, crash)
    if faults:
        pytest.fail("\n".join([f"{project}, {crash}", *faults]), pytrace=False)
    return ours


@pytest.mark.parametrize("seed", SEEDS)
def test_a_site_reads_only_the_global_models_and_what_it_is_sent(seed, tmp_path):
    project = draw(seed)
    check(project, draw_crash(seed, project), tmp_path, has_checkpoint=seed % 2 == 0)


@pytest.mark.parametrize("fate", ["broken", "gone"])
@pytest.mark.parametrize(
    ("project", "step"),
    [
        (Project("flower's", rounds=3), 0),
        (Project("flower's", rounds=3, has_evaluate_fn=True), 2),
        (Project(rounds=3, evaluates=True), 3),
    ],
    ids=["planned", "evaluate_fn", "evaluation"],
)
def test_a_global_model_is_not_summed_again_without_a_site(project, step, fate, tmp_path):
    check(project, Crash(step, 3, fate), tmp_path)


def test_the_seeds_cover_each_choice():
    projects = [draw(seed) for seed in SEEDS]
    crashes = [draw_crash(seed, project) for seed, project in zip(SEEDS, projects, strict=True)]
    assert {(one.means, one.is_old_api) for one in projects} == set(product(MEANS, (False, True)))
    assert {one.noise for one in projects} == {"", *NOISES}
    assert {crash and crash.fate for crash in crashes} == {None, "back", "broken", "gone"}
    for name in ("is_by_hand", "samples", "evaluates", "has_evaluate_fn", "failures"):
        assert {bool(getattr(one, name)) for one in projects} == {False, True}, name


def test_the_checks_find_a_mean_that_is_not_for_the_sites_and_a_second_sum(tmp_path):
    project = Project(rounds=2)
    ours, final, sightings = deploy(project, tmp_path)
    assert {"decoded", ASKED} <= {sighting.way for sighting in sightings}
    assert not forbidden(project, sightings, ours.calls, [final])

    noisy = Federation(replace(project, noise="aggregate_train"))
    assert forbidden(project, sightings, noisy.calls, [noisy.run()])

    without = Federation(project, broken={3})
    without.run()
    second = sightings[0]._replace(site=0, run=1, numbers=without.calls[-1].model[0])
    assert summed_again(project, [*sightings, second], Crash(1, 3, "broken"))
