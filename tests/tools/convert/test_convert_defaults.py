"""``convert`` reads a project's number of nodes and its strategies, and notes outdated code."""

import sys

import pytest
from typer.testing import CliRunner

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.convert.old_flower import _missing
from flwr_gossip.tools.convert.planning import plan_conversion
from support.script_projects import write
from support.simulated_apps import run_app_in_process

pytestmark = pytest.mark.usefixtures("small_copy")

PROJECT = """\
[project]
name = "sums"
version = "1.0.0"
dependencies = []
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "NAME_server:app"
clientapp = "NAME_client:app"
[tool.flwr.app.config]
"""
SERVER = """\
import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg, Krum
app = ServerApp()
@app.main()
def main(grid, context):
    config = context.run_config
    BODY
    print(strategy.start(grid, ArrayRecord([np.zeros(1)]), 1).arrays.to_numpy_ndarrays())
"""
CLIENT = """\
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
app = ClientApp()
@app.train()
def train(message, context):
    node = context.node_config["partition-id"]
    metrics = MetricRecord({"num-examples": int(node > 0), "late": int(node == 1)})
    content = {"arrays": ArrayRecord([np.array([2.0 * node])]), "metrics": metrics}
    return Message(RecordDict(content), reply_to=message)
"""
FLOWER = "import hydra, flwr as fl\nfrom flwr.server.strategy import FedAvg, Krum\n"
HYDRA = """\
@hydra.main(config_path="conf", config_name="base")
def main(cfg):
    strategy = hydra.utils.instantiate(cfg.strategy)
    fl.simulation.start_simulation(num_clients=cfg.fl.size, strategy=strategy)
"""


def make_app(folder, body="strategy = FedAvg()", config="", name="sums"):
    files = {
        "pyproject.toml": PROJECT.replace("NAME", name) + config,
        f"{name}_server.py": SERVER.replace("BODY", body.replace("\n", "\n    ")),
        f"{name}_client.py": CLIENT,
    }
    return write(folder, files)


@pytest.mark.parametrize(
    ("body", "nodes", "says"),
    [
        ("strategy = FedAvg()", None, "How many nodes"),
        ("strategy = FedAvg(min_available_nodes=config['num-clients'])", None, "How many nodes"),
        ("strategy = FedAvg(min_train_nodes=12)", 12, "at least 12 nodes"),
        ("NUM_CLIENTS = 7\nstrategy = FedAvg(min_train_nodes=2)", 7, "in sums_server.py:9"),
        ("NUM_CLIENTS = 7\nnum_sites = 3\nstrategy = FedAvg()", None, "How many nodes"),
    ],
)
def test_the_number_of_nodes_of_an_app(tmp_path, body, nodes, says):
    conversion = plan_conversion(make_app(tmp_path, body, "num-clients = 5"))
    assert conversion.num_nodes == nodes
    assert says in conversion.count_source


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "argument", "flag", "nodes"),
    [
        ("", "clients_ids=['3', '5', '7']", None, 3),
        ("import values", "num_clients=values.SIZE", None, 9),
        ("p.add_argument('-n', type=int, default=6)", "num_clients=args.n", "main.py -n 4", None),
        ("N = 3\nN += 1", "num_clients=N", None, None),
        ("N = 3\nN = 5", "num_clients=N", None, 5),
    ],
)
def test_the_number_of_nodes_of_a_simulation(tmp_path, code, argument, flag, nodes):
    files = {
        "main.py": f"{FLOWER}{code}\nfl.simulation.start_simulation({argument})",
        "values.py": "SIZE = 9",
    }
    assert plan_conversion(write(tmp_path, files), flag).num_nodes == nodes


@pytest.mark.parametrize(
    "body",
    [
        "strategy = Krum() if config['kind'] == 'krum' else FedAvg()\nx = config['kind'] == 'mean'",
        "strategy = FedAvg()\nif config['kind'].lower() != 'mean':\n    strategy = Krum()",
        "strategy = {'mean': FedAvg, 'krum': Krum}[config['kind']]()",
        "def make(name):\n    if name in ('mean', 'avg'):\n        return FedAvg()\n"
        "    return Krum()\nstrategy = make(config.get('kind'))",
        "match config['kind']:\n    case 'mean':\n        strategy = FedAvg()\n"
        "    case _:\n        strategy = Krum()",
    ],
)
def test_a_choice_that_needs_a_server_gets_a_warning(tmp_path, body):
    conversion = plan_conversion(make_app(tmp_path, body, "kind = 'krum'"))
    assert not conversion.obstacles
    assert "choice of strategy is not supported, and stops a run. Krum" in str(conversion.warnings)


def test_a_run_that_makes_such_a_choice_stops_with_the_cause(tmp_path):
    body = "strategy = Krum() if config['careful'] else FedAvg()"
    plan_conversion(make_app(tmp_path, body, "careful = true")).apply()
    with pytest.raises(AssertionError, match="Krum compares the models of all nodes"):
        run_app_in_process(tmp_path, 3, "")


MOD = "from flwr.client.mod import adaptiveclipping_mod\n"
WORKFLOW = "from flwr.server.workflow import DefaultWorkflow\n"


@pytest.mark.parametrize(
    ("body", "config", "is_refused", "says"),
    [
        (f"{MOD}if config['on']: m = adaptiveclipping_mod", "on = true", False, "the run stops"),
        (f"{MOD}m = adaptiveclipping_mod", "", True, "privacy"),
        # Nothing would notice this one at run time.
        (f"{WORKFLOW}if config['on']: DefaultWorkflow()", "on = false", True, "server_fn"),
    ],
)
def test_only_what_a_run_would_notice_may_be_optional(tmp_path, body, config, is_refused, says):
    conversion = plan_conversion(make_app(tmp_path, f"{body}\nstrategy = FedAvg()", config))
    assert bool(conversion.obstacles) == is_refused
    assert says in str(conversion.obstacles or conversion.warnings)


@pytest.mark.parametrize("context", ["", "fl.server.LegacyContext(c)"])
def test_a_workflow_runs_only_with_a_context_of_its_own(tmp_path, context):
    server = f"{FLOWER}{WORKFLOW}fl.server.ServerAppComponents().w = DefaultWorkflow(f)\n{context}"
    write(
        make_app(tmp_path), {"sums_server.py": f"{server}\napp = fl.server.ServerApp(server_fn=f)"}
    )
    assert bool(plan_conversion(tmp_path).obstacles) == bool(context)


SIMULATION = {
    "README.md": "python old/main.py",
    "old/main.py": "import flwr as fl\nfl.simulation.start_simulation(num_clients=3)",
}


def test_scripts_may_replace_an_app_that_needs_a_server(tmp_path):
    write(make_app(tmp_path, "strategy = Krum()"), SIMULATION)
    assert "give --server old/main.py." in str(plan_conversion(tmp_path).obstacles)
    conversion = plan_conversion(tmp_path, "old/main.py")
    assert (conversion.obstacles, conversion.num_nodes) == ({}, 3)
    assert 'serverapp = "serverless_app:server_app"' in conversion.text("pyproject.toml")
    assert "replace sums_server:app and sums_client:app" in str(conversion.warnings)
    with pytest.raises(PlanError, match="has an app"):
        plan_conversion(make_app(tmp_path), "old/main.py")


def test_scripts_beside_the_apps_are_offered(tmp_path):
    write(tmp_path, SIMULATION)
    make_app(tmp_path / "tutorial")
    assert "give --server old/main.py." in str(plan_conversion(tmp_path).notes)
    make_app(tmp_path / "demo")
    with pytest.raises(PlanError, match=r"has 2 apps.*give --server old/main\.py"):
        plan_conversion(tmp_path)
    conversion = plan_conversion(tmp_path, "old/main.py")
    assert (conversion.folder, conversion.obstacles, conversion.num_nodes) == (tmp_path, {}, 3)


def test_a_strategy_that_only_hydra_names_gets_a_warning(tmp_path):
    warnings = str(plan_conversion(write(tmp_path, {"main.py": FLOWER + HYDRA})).warnings)
    assert "does not show which strategy" in warnings
    assert "Hydra's _target_, add it to fab-include" in warnings


def test_a_strategy_that_the_source_does_not_show_stops_the_run(tmp_path):
    start = "fl.simulation.start_simulation(client_fn=id, num_clients=3, strategy=kind())"
    script = f"{FLOWER.replace('hydra', 'sys')}kind = getattr(fl.server.strategy, sys.argv[1])\n"
    conversion = plan_conversion(write(tmp_path, {"main.py": script + start}), "main.py FedMedian")
    assert "does not show which strategy" in str(conversion.warnings)
    conversion.apply()
    with pytest.raises(AssertionError, match="FedMedian compares the models of all nodes"):
        run_app_in_process(tmp_path, 3, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "says"),
    [
        ("from flwr.common import Gone\nGone()", "has no Gone in flwr.common"),
        ("fl.common.weights_to_bytes(w)", "has no weights_to_bytes in flwr.common"),
        ("fl.server.start_server('[::]:8080')", "Name all arguments"),
        ("c = {'num_rounds': 1}\nfl.server.start_server(config=c)", "ServerConfig(num_rounds"),
        ("class C(fl.client.NumPyClient):\n  def get_parameters(self): ...\nC()", "(self, config)"),
        ("fl.server.strategy.FedAvg.aggregate_fit; fl.__version__", ""),
        ("if TYPE_CHECKING:\n    from flwr.common import Gone", ""),
    ],
)
def test_code_for_an_earlier_flower_gets_a_note(tmp_path, code, says):
    write(tmp_path, {"main.py": f"{FLOWER}{code}\nfl.simulation.start_simulation()"})
    notes = plan_conversion(tmp_path, "python main.py").warnings
    found = [text for text in notes if text.startswith(("Flower ", "This is written"))]
    assert [says in text for text in found] == [True] * bool(says)
    assert all(notes[text][0].startswith("main.py:") for text in found)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            "from flwr.common.parameter import ndarrays_to_parameters as pack",
            "from flwr.common import ndarrays_to_parameters as pack",
        ),
        (
            "if True:\n    from flwr.common import (\n        Scalar, Weights)",
            "if True:\n    from flwr.common import Scalar, NDArrays as Weights",
        ),
        (
            "from flwr.common.constant import MessageType\nMessageType.TRAIN",
            "from flwr.common import MessageType\nMessageType.TRAIN",
        ),
        ("from flwr.common import Gone, Scalar", "from flwr.common import Scalar"),
        ("from flwr.gone import Gone", "pass"),
        ("def unused(w: fl.common.Weights): ...", "def unused(w: fl.common.NDArrays): ..."),
    ],
)
def test_names_that_flower_has_only_moved_are_updated(tmp_path, old, new):
    if not _missing("flwr.common.parameter."):
        pytest.skip("this Flower has the old module")
    start = "fl.simulation.start_simulation()"
    conversion = plan_conversion(write(tmp_path, {"main.py": f"{FLOWER}{old}\n{start}"}))
    assert conversion.changes[tmp_path / "main.py"][1] == f"{FLOWER}{new}\n{start}"
    assert not conversion.outdated
    exec(f"import flwr as fl\n{new}", {})


@pytest.mark.slow
def test_a_strategy_of_flower_0_runs_after_the_conversion(tmp_path):
    script = """
import flwr as fl, numpy as np
class Client(fl.client.NumPyClient):
    def fit(self, parameters, config):
        return [parameters[0] + 1], 1, {}
class Own(fl.server.strategy.FedAvg): ...
def evaluate(weights: fl.common.Weights):
    print("value", weights[0][0])
strategy = Own(
    fraction_eval=0.0, min_eval_clients=1, eval_fn=evaluate, initial_parameters=[np.ones(1)]
)
fl.simulation.start_simulation(
    client_fn=lambda cid: Client(), num_clients=2, num_rounds=2, strategy=strategy
)
"""
    conversion = plan_conversion(write(tmp_path, {"main.py": script}))
    assert any("argument of Flower 0.x is updated" in note for note in conversion.warnings)
    conversion.apply()
    assert "value 3.0" in run_app_in_process(tmp_path, 2, "")


def test_the_results_of_a_client_of_flower_0_are_completed(tmp_path):
    script = """
import flwr as fl, numpy as np
from flwr.common import EvaluateRes, ParametersRes, parameters_to_weights, weights_to_parameters
class Client(fl.client.Client):
    def get_parameters(self):
        return ParametersRes(parameters=weights_to_parameters([np.ones(1)]))
    def fit(self, ins):
        trained = [parameters_to_weights(ins.parameters)[0] + 1]
        return fl.common.FitRes(num_examples=1, parameters=fl.common.weights_to_parameters(trained))
    def evaluate(self, ins):
        loss = float(parameters_to_weights(ins.parameters)[0][0])
        return EvaluateRes(loss=loss, num_examples=1, metrics={"kept": 1})
history = fl.simulation.start_simulation(client_fn=lambda _: Client(), num_clients=2, num_rounds=2)
print("last", history.losses_distributed[-1])
"""
    conversion = plan_conversion(write(tmp_path, {"main.py": script}))
    assert not conversion.outdated
    conversion.apply()
    assert not plan_conversion(tmp_path).changes
    assert "last (2, 3.0)" in run_app_in_process(tmp_path, 2, "")


def test_an_argument_that_the_run_would_refuse_is_named_beforehand(tmp_path):
    script = "import flwr as fl\nfl.simulation.start_simulation(num_clients=2,\n dashboard=True)"
    conversion = plan_conversion(write(tmp_path, {"main.py": script}))
    assert conversion.outdated == ["main.py:3"]
    assert "got dashboard, which Flower does not take there" in str(conversion.warnings)


def test_flower_is_recognized_inside_a_package(tmp_path):
    start = "fl.simulation.start_simulation(strategy=fl.server.strategy.FedMedian())"
    files = {
        "main.py": "from own import serve\nserve()",
        "own/__init__.py": "from .server import serve",
        "own/server.py": f"import flwr as fl\ndef serve():\n    {start}",
    }
    conversion = plan_conversion(write(tmp_path, files))
    assert list(conversion.obstacles.values()) == [["own/server.py:3"]]


def test_an_app_inside_a_function_needs_no_components(tmp_path):
    script = f"{FLOWER}def main():\n    run(fl.server.ServerApp(), fl.client.ClientApp(f))\nmain()"
    write(tmp_path, {"pyproject.toml": "[tool.flwr.app]\nrounds = 3", "main.py": script})
    assert "serverless(" in plan_conversion(tmp_path).text("main.py")


def test_a_copy_of_flower_in_the_project_is_in_the_way(tmp_path):
    names = ("__init__.py", "client/a.py", "server/a.py", "common/a.py")
    files = {f"flwr/{name}": "import flwr\nflwr.server.start_server(" for name in names}
    write(tmp_path, files | {"main.py": f"{FLOWER}fl.simulation.start_simulation()"})
    ((advice, places),) = plan_conversion(tmp_path).obstacles.items()
    assert ("this copy of Flower" in advice, places) == (True, ["flwr"])


def test_stale_components_are_replaced_by_the_only_apps(tmp_path):
    (make_app(tmp_path) / "pyproject.toml").write_text(PROJECT.replace("NAME", "old"))
    conversion = plan_conversion(tmp_path)
    assert 'serverapp = "sums_server:app"' in conversion.text("pyproject.toml")
    assert 'clientapp = "sums_client:app"' in conversion.text("pyproject.toml")
    assert "serverless(" in conversion.text("sums_server.py")
    assert any("there is no module old_server" in note for note in conversion.warnings)


@pytest.mark.parametrize(
    "line", ["from .task import size", "from sums.task import size", "import sums.task", ""]
)
def test_a_project_file_inside_the_package_is_to_be_moved(tmp_path, line):
    project = PROJECT.replace("NAME_", "sums.")
    files = {"server.py": f"{line}\n{SERVER}", "client.py": CLIENT, "task.py": "size = 1"}
    package = write(tmp_path / "sums", files | {"pyproject.toml": project})
    if not line:  # then the modules work under their own names
        assert 'serverapp = "server:app"' in plan_conversion(tmp_path).text("pyproject.toml")
        return
    with pytest.raises(PlanError, match="inside the package sums") as caught:
        plan_conversion(tmp_path)
    assert f"Move the file to {tmp_path}," in str(caught.value)
    (package / "pyproject.toml").rename(tmp_path / "pyproject.toml")
    assert "serverless(" in plan_conversion(tmp_path).text("sums/server.py")


def test_a_stale_module_name_is_answered_with_the_real_apps(tmp_path):
    (make_app(tmp_path) / "pyproject.toml").write_text(PROJECT.replace("NAME", "old"))
    write(tmp_path, {"other.py": "app = ServerApp()"})
    with pytest.raises(PlanError, match="there is no module old_server") as caught:
        plan_conversion(tmp_path)
    assert 'serverapp = "other:app" or serverapp = "sums_server:app"' in str(caught.value)
    assert "--server SCRIPT" in str(caught.value)


@pytest.mark.parametrize("server", [None, "main.py"])
@pytest.mark.parametrize("files", [{}, {"NAME_server.py": "other = 1"}])
def test_a_script_replaces_an_app_that_does_not_exist(tmp_path, server, files):
    script = f"{FLOWER}fl.simulation.start_simulation(num_clients=2)"
    write(tmp_path, {"pyproject.toml": PROJECT, "main.py": script} | files)
    conversion = plan_conversion(tmp_path, server)
    assert 'serverapp = "serverless_app:server_app"' in conversion.text("pyproject.toml")
    assert any("scripts become the app" in note for note in conversion.warnings)


DROPS = """\
class Punctual(FedAvg):
    def aggregate_train(self, number, replies):
        kept = [one for one in replies if not one.content["metrics"]["late"]]
        return super().aggregate_train(number, kept)
strategy = Punctual(fraction_evaluate=0)"""
COUNTS = """\
class Metered(FedAvg):
    def aggregate_train(self, number, replies):
        replies = list(replies)
        print("bytes:", sum(r.content["arrays"].count_bytes() for r in replies))
        return super().aggregate_train(number, replies)
strategy = Metered(fraction_evaluate=0)"""
RENAMES = """\
class Announcing(FedAvg):
    def start(self, network, initial_arrays, num_rounds):
        print("here we go")
        return super().start(network, initial_arrays, num_rounds)
strategy = Announcing(fraction_evaluate=0)"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "says"),
    [
        ("strategy = FedAvg(fraction_evaluate=0)", ["[array([3.])]"]),
        (DROPS, ["[array([4.])]"]),
        (COUNTS, ["bytes: 411", "[array([3.])]"]),
        (RENAMES, ["here we go", "[array([3.])]"]),
    ],
    ids=["plain", "drops", "counts", "renames"],
)
def test_a_strategy_of_the_project_runs_as_before(tmp_path, body, says):
    """Node 0 has no examples, and node 1 is late."""
    server = make_app(tmp_path, body) / "sums_server.py"
    if body == RENAMES:
        named = "network=grid, initial_arrays=ArrayRecord([np.zeros(1)]), num_rounds=1"
        server.write_text(server.read_text().replace("grid, ArrayRecord([np.zeros(1)]), 1", named))
    before = run_app_in_process(tmp_path, 3, "")
    conversion = plan_conversion(tmp_path)
    assert not conversion.obstacles
    conversion.apply()
    after = run_app_in_process(tmp_path, 3, "")
    assert [text for text in says if text in before and text in after] == says


def test_an_error_in_the_server_code_keeps_its_place(tmp_path, monkeypatch):
    make_app(tmp_path, "float('half')", name="halves")
    monkeypatch.setattr(sys, "path", list(sys.path))  # the command adds the app's folder
    done = CliRunner().invoke(app, ["simulate", str(tmp_path), "--nodes", "2"])
    assert done.exit_code == 1
    assert 'halves_server.py", line 9' in done.stderr
    assert "ValueError: could not convert" in done.stderr


@pytest.mark.parametrize("strategy", ["watching.Watched(FedAvg())", "FedAvg()"])
def test_a_strategy_of_another_library_is_not_taken_for_the_one_inside(tmp_path, strategy):
    script = "import watching, flwr as fl\nfrom flwr.server.strategy import FedAvg\n"
    script += f"fl.simulation.start_simulation(num_clients=2, strategy={strategy})"
    notes = str(plan_conversion(write(tmp_path, {"main.py": script})).warnings)
    assert ("does not show which strategy" in notes) == (strategy != "FedAvg()")


def test_a_forced_last_evaluation_gets_a_note(tmp_path):
    files = {
        "server.py": "import flwr\nflwr.server.start_server(force_final_distributed_eval=True)",
        "client.py": "import flwr\nflwr.client.start_client(client=None)",
    }
    assert "Remove force_final" in str(plan_conversion(write(tmp_path, files)).warnings)


def test_a_project_with_its_own_start_function_is_told_what_is_missing(tmp_path):
    script = "import flwr\ndef start_simulation(): ...\nstart_simulation()"
    with pytest.raises(PlanError, match=r"main\.py imports flwr, but no code"):
        plan_conversion(write(tmp_path, {"main.py": script}))
