"""The server cannot compute a script's random numbers, and a restart does not repeat them."""

import random
import subprocess
import sys
from math import inf

import numpy as np
import pytest
from flwr.app import Context, RecordDict

from flwr_gossip.clients import Scripts, gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.scripts import randomness
from support.script_projects import restarted, write

CLIENT = """
import random
import flwr as fl
import numpy as np
{top}
split = float({split})

class Client(fl.client.NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(2)]

    def fit(self, parameters, config):
        return parameters, 1, dict(split=split, noise=float({noise}), **{metrics})

{start}
"""
PAIR = 'fl.client.start_client(server_address="", client=Client().to_client())'
SIMULATION = "fl.simulation.start_simulation(client_fn=lambda cid: Client(), num_clients=2)"
NUMPY = "np.random.normal()"


def script(folder, top="", split="0", noise="0", start=PAIR, metrics=None):
    text = CLIENT.format(top=top, split=split, noise=noise, start=start, metrics=metrics or {})
    return write(folder, {"main.py": text})


def node(key="client-command", partition=0):
    return Context(7, 8 + partition, {"partition-id": partition}, RecordDict(), {key: "main.py"})


def with_torch(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("top", "split", "noise"),
    [
        ("", NUMPY, NUMPY),
        ("", "random.random()", "random.random()"),
        ("rng = np.random.default_rng(np.random.randint(2**31))", "rng.normal()", "rng.normal()"),
        ("rng = [np.random.RandomState(random.getrandbits(32))]", NUMPY, "rng[0].normal()"),
        ("class A: rng = random.Random(random.random())", NUMPY, "A.rng.random()"),
        with_torch("if True:\n import torch", "torch.rand(())", "torch.randn(())"),
        with_torch(
            "import torch; g = torch.Generator().manual_seed(random.getrandbits(60))",
            NUMPY,
            "torch.randn((), generator=g)",
        ),
    ],
)
def test_a_site_keeps_its_secret_split_and_draws_fresh_noise(tmp_path, top, split, noise):
    script(tmp_path, top, split, noise)
    site = node()
    found = [restarted(tmp_path, site).metrics for _ in range(2)]
    killed = node()  # its process has died before Flower could store the state
    killed.state = site.state.copy()
    found += [restarted(tmp_path, one).metrics for one in (killed, site)]
    assert len({one["split"] for one in found}) == 1
    at_server = restarted(tmp_path, node()).metrics  # with the same script and the same ids
    assert at_server["split"] != found[0]["split"]
    assert len({one["noise"] for one in (*found, at_server)}) == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("top", "draw"),
    [
        ("np.random.seed(3)", NUMPY),
        ("from random import seed; seed(3)", "random.gauss()"),
        ("rng = np.random.default_rng(3)", "rng.normal()"),
        ("a, b = random.Random(3), random.Random(3)", "a.random() + a.random() * b.random()"),
        ("rng = np.random.Generator(np.random.Philox(3))", "rng.normal()"),
        with_torch("import torch; torch.manual_seed(3)", "torch.randn(())"),
    ],
)
def test_a_scripts_own_seed_goes_on_after_a_restart(tmp_path, top, draw):
    variables = {"np": np, "random": random}
    with randomness.GlobalGenerators().active():
        exec(top, variables)
        wanted = [float(eval(draw, variables)) for _ in range(3)]
    script(tmp_path, top, noise=draw)
    site = node()
    assert [restarted(tmp_path, site).metrics["noise"] for _ in range(3)] == wanted


@pytest.mark.slow
def test_simulated_nodes_split_alike_but_draw_their_own_noise(tmp_path):
    script(tmp_path, split=NUMPY, noise=NUMPY, start=SIMULATION)
    found = [restarted(tmp_path, node("server-command", i)).metrics for i in (0, 1, 1)]
    assert len({one["split"] for one in found}) == 1
    assert len({one["noise"] for one in found}) == 3


def run(folder, config, wrap=serverless, kind=InProcessGrid):
    scripts = Scripts(str(folder / "app.py"))
    with kind(scripts.client_app([gossip_mod]), 2, run_config=config) as grid:
        scripts.server_app(wrap)(grid, Context(1, 1, {}, RecordDict(), config))


@pytest.mark.slow
def test_a_generator_that_all_simulated_nodes_share_gets_a_warning(tmp_path, caplog):
    top = "rng = np.random.default_rng(np.random.randint(2**31))"
    script(tmp_path, top, noise="rng.normal()", start=SIMULATION)
    run(tmp_path, {"server-command": "main.py"}, kind=type("ShardedGrid", (InProcessGrid,), {}))
    assert "the server knows them" in caplog.text


@pytest.mark.slow
def test_a_seed_of_a_simulated_client_does_not_reach_the_server(tmp_path):
    after = "; print(random.random(), file=open('drawn', 'a'))"
    script(tmp_path, noise="random.seed(0) or 0", start=SIMULATION + after)
    for _ in range(2):
        run(tmp_path, {"server-command": "main.py"})
    assert len(set((tmp_path / "drawn").read_text().split())) == 2


@pytest.mark.slow
def test_a_seeded_simulation_repeats_itself_only_in_a_new_run(tmp_path):
    noise = f"print({NUMPY}, file=open('drawn', 'a')) or 0"
    script(tmp_path, "np.random.seed(0)", noise=noise, start=f"{SIMULATION}; {SIMULATION}")
    for _ in range(2):
        run(tmp_path, {"server-command": "main.py"})
    drawn = (tmp_path / "drawn").read_text().split()
    assert drawn[:4] == drawn[4:] and len(set(drawn)) == 4


@pytest.mark.slow  # needs torch
def test_pytorch_gets_more_than_the_32_bits_of_its_seed():
    import torch

    generator = torch.Generator()
    randomness.reseed(generator, b"secret")
    same_seed = torch.Generator().manual_seed(generator.initial_seed())
    drawn = torch.rand(2000, generator=generator)
    assert not torch.equal(drawn, torch.rand(2000, generator=same_seed))
    assert float(drawn.mean()) == pytest.approx(0.5, abs=0.03)


@pytest.mark.slow  # needs opacus
@pytest.mark.parametrize("seed", ["", "torch.manual_seed(0)", "torch.cuda.manual_seed_all(0)"])
def test_the_seed_of_a_script_with_opacus_is_noticed(tmp_path, seed):
    metrics = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.5, "dp-steps": 2}
    script(tmp_path, f"import torch\n{seed}", noise="torch.randn(())", metrics=metrics)
    write(tmp_path, {"server.py": "import flwr as fl; fl.server.start_server()"})
    wrapped = []

    def wrap(strategy):
        wrapped.append(serverless(strategy))
        return wrapped[0]

    run(tmp_path, {"server-command": "server.py", "client-command": "main.py"}, wrap)
    epsilon = wrapped[0].gossip_result.epsilon["Opacus"]
    assert [value == inf for value in epsilon.values()] == [bool(seed)] * 2


AFTER_ASYNCIO = """
import asyncio, random
from flwr_gossip.tools.scripts.randomness import generators_in

async def wait():
    await asyncio.gather(*(asyncio.sleep(0.001) for _ in range(20)))

own = random.Random(0)
for _ in range(5):
    asyncio.run(wait())
    assert generators_in([own, vars(asyncio)], {}) == [own]
"""


@pytest.mark.slow
def test_the_search_for_generators_does_not_crash_a_process_that_has_used_asyncio():
    assert subprocess.run([sys.executable, "-c", AFTER_ASYNCIO], timeout=200).returncode == 0
