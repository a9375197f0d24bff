"""With masks and a checkpoint, a peer needs room for seven models, and stores none twice."""

from collections import defaultdict
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from flwr_gossip import serverless
from flwr_gossip.server_free.peers.server.store import Store
from support.apps import over_grpc
from support.drawn_projects import LAYERS, Federation, Project
from support.secure_sites import held, tls_peers
from support.stateful_sites import mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

SIZE, ROUNDS = 100_000, 5
ROOM = 7.2
"""In models. The fraction is for headers, and for the small messages of the sums."""

PROJECTS = {
    "plain": Project("flower's"),
    "evaluate_fn": Project("flower's", has_evaluate_fn=True),
    "evaluation": Project("flower's", evaluates=True),
    "sampling": Project(samples=True, evaluates=True, has_evaluate_fn=True),
    "noise": Project(noise="aggregate_train", evaluates=True),
    "left out": Project("left out, logged"),
}


def models_at(host):
    """Return a peer's models as bytes -> the ids under which it has them."""
    found = defaultdict(list)
    for training in list(host.mailbox.trainings.states):
        for id in host.mailbox.stored_ids(training):
            arrays = held(host, training, id).values()
            if content := b"".join(array.tobytes() for array in arrays if array.size >= SIZE):
                found[content].append(str(id))
    return found


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("name", PROJECTS)
def test_peers_with_room_for_seven_models_complete_a_run(name, dtype, tmp_path):
    project = replace(PROJECTS[name], size=SIZE, rounds=ROUNDS, dtype=dtype)
    limit = int(ROOM * len(LAYERS) * SIZE * np.dtype(dtype).itemsize)
    between_rounds = []  # the ids of each model at each peer

    def look(step):
        if step.startswith("before training"):
            between_rounds.extend(ids for host in hosts for ids in models_at(host).values())
        return False

    def store(site):
        return Store(tmp_path / f"{site}")

    with tls_peers(project.sites, tmp_path, max_bytes=limit, store=store) as hosts, mortal(look):
        ours = Federation(project, over_grpc(hosts))
        final = ours.run(partial(serverless, folder="", checkpoint=tmp_path / "checkpoint"))

    assert (ours.result.failures, ours.result.missing_models) == ({}, [])
    error = np.abs(np.subtract(final, Federation(project).run(), dtype=float)).mean()
    assert error < (2e-3 if dtype == "float16" else 1e-6)
    assert len(between_rounds) >= project.sites * (ROUNDS - 1)
    assert [ids for ids in between_rounds if len(ids) > 1] == []
