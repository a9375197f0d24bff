"""A script that gives its own apps to ``run_simulation`` runs as an app once it is converted."""

import json
import tomllib

import pytest
from flwr.app import Context, RecordDict
from flwr.cli.config_utils import load_and_validate

from flwr_gossip.clients import Scripts
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.tools.convert.planning import plan_conversion
from flwr_gossip.tools.scripts import apps
from support.script_projects import write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("offline_convert")]

STUDY = """\
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

def doubled(message, context, call_next):
    reply = call_next(message, context)
    reply.content["metrics"]["doubled"] = 2 * context.node_config["num-partitions"]
    return reply

def make_client(step):
    app = ClientApp(mods=[doubled])
    calls = []

    @app.lifespan()
    def lifespan(context):
        context.state.setdefault("seen", MetricRecord({"messages": 0}))["messages"] += 1
        yield

    @app.train()
    def train(message, context):
        calls.append(1)
        node = context.node_config["partition-id"]
        (w,) = message.content["arrays"].to_numpy_ndarrays()
        metrics = MetricRecord({"num-examples": 1 + node})
        content = {"arrays": ArrayRecord([w + step * node * len(calls)]), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        metrics = {"num-examples": 1, "keys": len(context.run_config), **context.state["seen"]}
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    return app

def make_server(results):
    app = ServerApp()

    @app.main()
    def main(grid, context):
        strategy = FedAvg()
        result = strategy.start(grid, ArrayRecord([np.zeros(1)]), 2)
        model = result.arrays["0"].numpy().item()
        results.append({"model": model, **result.evaluate_metrics_clientapp[2]})
        results[-1]["kind"] = type(result).__name__

    return app
"""
MAIN = """\
import argparse, json
import flwr as fl
from flwr.simulation import run_simulation as simulate
from study import make_client, make_server

def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--step", type=float, default=1.0)
    parser.add_argument("--sites", type=int, default=3)
    args = parser.parse_args()
    results = []
    server, client = make_server(results), make_client(args.step)
    CALL
    with open("results.json", "w") as file:
        json.dump(results, file)

if __name__ == "__main__":
    main()
"""
IN_ORDER = "fl.simulation.run_simulation(server, client, args.sites, 'ray', {})"
BY_NAME = "simulate(client_app=client, server_app=server, num_supernodes=args.sites)"
# Each round adds 3 times the mean of 0, 1 and 2 with the weights 1, 2 and 3.
RESULT = {"model": 8, "messages": 4, "keys": 0, "doubled": 6, "kind": "GossipResult"}

Elsewhere = type("ShardedGrid", (InProcessGrid,), {})


@pytest.fixture(autouse=True)
def new_process():
    yield
    apps._forget_nodes()


def converted(folder, call=BY_NAME, study=STUDY):
    write(folder, {"study.py": study, "main.py": MAIN.replace("CALL", call)})
    conversion = plan_conversion(folder, "main.py --step 3")
    assert not conversion.obstacles
    conversion.apply()
    return conversion


def run(folder, kind=InProcessGrid, nodes=3, **options):
    config = tomllib.loads((folder / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    app = {"__file__": str(folder / "serverless_app.py")}
    exec((folder / "serverless_app.py").read_text(), app)
    with kind(app["client_app"], nodes, run_config=config, **options) as grid:
        app["server_app"](grid, Context(1, 1, {}, RecordDict(), config))
    return json.loads((folder / "results.json").read_text())


@pytest.mark.parametrize(
    ("call", "options"),
    [(IN_ORDER, {}), (BY_NAME, {"max_workers": 3}), (BY_NAME, {"kind": Elsewhere})],
)
def test_the_apps_train_as_in_flowers_simulation(tmp_path, call, options):
    assert converted(tmp_path, call).has_own_apps
    assert run(tmp_path, **options) == [pytest.approx(RESULT)]


def test_flower_finds_the_components(tmp_path):
    converted(tmp_path)
    config, *_ = load_and_validate(tmp_path / "pyproject.toml")
    assert config["tool"]["flwr"]["app"]["components"]["clientapp"] == "serverless_app:client_app"


def test_nodes_can_wait_for_each_other_in_threads(tmp_path):
    study = STUDY.replace("= FedAvg()", "= Gossip('complete', weighting='examples')")
    converted(tmp_path, study=f"from flwr_gossip import Gossip\n{study}")
    assert run(tmp_path, max_workers=3)[0]["model"] == pytest.approx(8)


def test_a_second_call_begins_with_empty_states(tmp_path):
    converted(tmp_path, f"{BY_NAME}; {IN_ORDER}")
    assert run(tmp_path) == [pytest.approx(RESULT)] * 2
    with pytest.raises(PlanError, match="calls run_simulation again"):
        run(tmp_path, Elsewhere)


def test_the_noise_of_a_scripts_mod_is_counted(tmp_path):
    study = STUDY.replace("@app.train()", "@app.train(mods=[LocalDpMod(1.0, 1.0, 0.5, 1e-5)])")
    study = study.replace("type(result).__name__", "max(result.privacy[2].epsilon.values())")
    study = study.replace("step * node", "step")  # the mod cannot clip an update of zero
    converted(tmp_path, study=f"from flwr.clientapp.mod import LocalDpMod\n{study}")
    assert 0 < run(tmp_path)[0]["kind"] < 10


def test_apps_that_are_already_converted_only_get_the_app_around_them(tmp_path):
    study = STUDY.replace("[doubled]", "[gossip_mod, doubled]")
    study = study.replace("strategy.start", "serverless(strategy).start")
    study = f"from flwr_gossip import gossip_mod, serverless\n{study}"
    assert tmp_path / "study.py" not in converted(tmp_path, study=study).changes
    assert run(tmp_path) == [pytest.approx(RESULT)]


def test_a_strategy_that_has_lost_its_wrapper_gets_it_again(tmp_path):
    converted(tmp_path)
    write(tmp_path, {"study.py": STUDY})
    assert list(plan_conversion(tmp_path).changes) == [tmp_path / "study.py"]


def test_apps_are_found_if_the_script_changes_the_path(tmp_path):
    main = f"import sys; sys.path[:0] = ['lab']\n{MAIN}".replace("CALL", BY_NAME)
    write(tmp_path, {"lab/study.py": STUDY, "main.py": main})
    plan_conversion(tmp_path, "main.py --step 3").apply()
    assert run(tmp_path) == [pytest.approx(RESULT)]
    assert '"/lab/study.py"' in (tmp_path / "pyproject.toml").read_text()


@pytest.mark.parametrize(
    ("call", "says"),
    [
        ("simulate(server, client, 4)", "num_supernodes=4, but there are 3 nodes"),
        ("simulate(server, client)", "num_supernodes must be .*, got None"),
        ("simulate(client, server, 3)", "needs a ServerApp as server_app"),
        ("simulate(server, client, 3, rounds=2)", "got rounds"),
        (f"fl.server.start_server(); {BY_NAME}", "written for another function"),
    ],
)
def test_a_wrong_call_is_refused(tmp_path, call, says):
    converted(tmp_path, call)
    with pytest.raises(PlanError, match=says):
        run(tmp_path)


def test_a_wrap_is_not_ignored(tmp_path):
    converted(tmp_path)
    write(tmp_path, {"serverless_app.py": "server_app = Scripts(__file__).server_app(wrap)"})
    assert "Rename the file" in "".join(plan_conversion(tmp_path, "main.py").obstacles)
    server = Scripts(str(tmp_path / "app.py")).server_app(lambda strategy: strategy)
    with pytest.raises(PlanError, match="calls run_simulation, but"):
        server(None, Context(1, 1, {}, RecordDict(), {"server-command": "main.py"}))
