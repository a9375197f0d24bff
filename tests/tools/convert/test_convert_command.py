"""``flwr-gossip convert``: its changes to small apps, and its advice about obstacles."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from click.testing import Result
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.convert import conversion
from flwr_gossip.tools.convert.packaging import dependency
from flwr_gossip.tools.convert.planning import plan_conversion
from support.simulated_apps import run_app_in_process

pytestmark = pytest.mark.usefixtures("small_copy")

PROJECT = """\
[project]
name = "sums"
version = "1.0.0"
dependencies = ["flwr[simulation]>=1.38"]  # more to come

[tool.flwr.app]
publisher = "me"

[tool.flwr.app.components]
serverapp = "sums.server_app:app"
clientapp = "sums.client_app:app"

[tool.flwr.app.config]
num-server-rounds = 3
"""

SERVER = """\
import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()


@app.main()
def main(grid, context):
    rounds = context.run_config["num-server-rounds"]
    strategy = FedAvg()  # the plain one
    result = strategy.start(grid, ArrayRecord([np.zeros(2)]), num_rounds=rounds)
    print("final model", result.arrays.to_numpy_ndarrays()[0])
"""

CLIENT = """\
from flwr.clientapp import ClientApp
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

app = ClientApp()


@app.train()
def train(msg, context):
    model = msg.content["arrays"].to_numpy_ndarrays()[0]
    metrics = MetricRecord({"num-examples": 1})
    content = RecordDict({"arrays": ArrayRecord([model + 1]), "metrics": metrics})
    return Message(content, reply_to=msg)
"""

OLD_SERVER = """\
import numpy as np
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

def server_fn(context):
    strategy = FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=3))

app = ServerApp(server_fn=server_fn)
"""

OLD_CLIENT = """\
import numpy as np
from flwr.client import ClientApp, NumPyClient

class Client(NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(2)]

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1, {}

    def fit(self, parameters, config):
        return [parameters[0] + 1], 1, {}

def client_fn(context):
    return Client().to_client()

app = ClientApp(client_fn)
"""


def make_app(folder: Path, server: str = SERVER, client: str = CLIENT, **more: str) -> Path:
    """Write an app; ``more`` has further modules."""
    modules = {"__init__": "", "server_app": server, "client_app": client, **more}
    (folder / "sums").mkdir()
    (folder / "pyproject.toml").write_text(PROJECT)
    for name, text in modules.items():
        (folder / "sums" / f"{name}.py").write_text(text)
    return folder


def convert(folder: Path, *options: str) -> Result:
    return CliRunner().invoke(app, ["convert", str(folder), *options], catch_exceptions=False)


def files_of(folder: Path) -> dict[str, str]:
    return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*.*")}


@pytest.mark.slow
def test_a_converted_app_trains_without_a_server(tmp_path: Path) -> None:
    make_app(tmp_path)
    done = convert(tmp_path, "--apply")
    assert done.exit_code == 0
    assert "flwr-gossip compare" in done.output
    assert f"simulate {tmp_path} --nodes N" in done.output
    output = run_app_in_process(tmp_path, 4, "num-server-rounds=5")
    assert "final model [5. 5.]" in output


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["serverless(FedAvg())", "Gossip()", "Teleportation(2)"])
@pytest.mark.parametrize(
    ("line", "prefix"),
    [
        ("from flwr_gossip import {}", ""),
        ("import flwr_gossip", "flwr_gossip."),
        ("from flwr_gossip import *", ""),
        ("from flwr_gossip.strategies import *\nfrom flwr_gossip.clients import *", ""),
    ],
    ids=["from", "import", "star", "star of a subpackage"],
)
def test_names_from_the_top_of_the_package_count_as_converted(
    tmp_path: Path, strategy: str, line: str, prefix: str
) -> None:
    server = SERVER.replace("FedAvg()", prefix + strategy)
    client = CLIENT.replace("ClientApp()", f"ClientApp(mods=[{prefix}gossip_mod])")
    name = strategy.partition("(")[0]
    make_app(tmp_path, f"{line.format(name)}\n{server}", f"{line.format('gossip_mod')}\n{client}")
    planned = plan_conversion(tmp_path)
    assert not planned.obstacles
    assert {path.name for path in planned.changes} == {
        "pyproject.toml",
        "setup.py",
        ".gitattributes",
    }


@pytest.mark.slow
def test_files_change_only_with_apply_and_only_once(tmp_path: Path) -> None:
    before = files_of(make_app(tmp_path))
    shown, checked = convert(tmp_path), convert(tmp_path, "--check")
    assert "+app = ClientApp(mods=[gossip_mod])" in shown.output
    assert "+++" not in checked.output
    assert (shown.exit_code, checked.exit_code) == (0, 0)
    assert files_of(tmp_path) == before

    convert(tmp_path, "--apply")
    after = files_of(tmp_path)
    again = convert(tmp_path, "--apply")
    assert (again.exit_code, "Nothing is left to do" in again.output) == (0, True)
    assert files_of(tmp_path) == after != before


NEW = "from flwr_gossip.strategies import serverless"
OLD = "from flwr.serverapp.strategy import"
FLOWER = "import flwr as fl\nimport flwr.serverapp.strategy as flower\n"
MEDIAN = """\
class Mine(flower.FedAvg):
    def aggregate_train(self, server_round, replies):
        return median([reply.content["arrays"] for reply in replies]), None
"""
LOGGING = """\
class Mine(flower.FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        print(metrics)
        return arrays, metrics
"""
WRAPPER = """\
class Outer(flower.Strategy):
    def start(self, grid):
        return self.inner.start(grid)
"""
PROXY = """\
class Proxy:
    def __getattr__(self, name):
        return getattr(self.inner, name)
"""
SINGLE_MODELS = "seems to handle the models of single nodes"
OWN_SERVER = """\
class Mine(fl.server.Server):
    def __init__(self, manager, strategy):
        super().__init__(client_manager=manager, strategy=strategy)
    def fit_round(self, server_round, timeout):
        found = super().fit_round(server_round, timeout)
        print(self.parameters, {})
        return found
app = fl.server.ServerApp(server=Mine(manager, fl.server.strategy.FedAvg()))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "s = flower.FedAvg(0.5, **options)\n«s».start(grid)\nthread.start()",
        'é = "é", «flower.FedAdam(\n    eta=0.1,  # small\n)».start(g)',
        "def main(g, name):\n    return «make(name)».start(grid=g)\napp.main()(main)",
        f"{LOGGING}«Mine()».start(g)",
        f"{MEDIAN}«flower.FedAvg()».start(g)",
        f"{MEDIAN}«Mine()».start(g)",
        "class Own(flower.Strategy): ...\n«Own()».start(network=g)",
        f"{WRAPPER}«Outer(Outer(flower.FedAvg()))».start(g)",
        f"{WRAPPER}s = flower.FedAvg()\ns = Outer(inner=s)\n«s».start(g)",
        f"{WRAPPER}fl.server.ServerApp(strategy=«Outer(fl.server.strategy.FedAvg())»)",
        f"{PROXY}«Proxy(flower.FedAvg())».start(grid)",
        f"{PROXY}fl.server.ServerApp(strategy=«Proxy(fl.server.strategy.FedAvg())»)",
        "s = flower.Krum()\ns = flower.FedAvg()\n«s».start(g)",
        "def unused():\n    flower.Krum().start(grid)\n«flower.FedAvg()».start(g)",
        "fl.server.ServerApp(config=c, strategy=«fl.server.strategy.FedYogi()»)",
        "fl.server.ServerAppComponents(None, c, «make()»)",
        "s = fl.server.Server(strategy=«make()»)\nfl.server.ServerAppComponents(server=s)",
        OWN_SERVER.format(1).replace("fl.server.strategy.FedAvg()", "«make()»"),
    ],
)
def test_the_strategy_is_wrapped_where_it_is_used(code: str, tmp_path: Path) -> None:
    make_app(tmp_path, FLOWER + code.replace("«", "").replace("»", ""))
    done = convert(tmp_path, "--apply")
    assert (done.exit_code, "choice of strategy" in done.output) == (0, False), done.output
    wrapped = code.replace("«", "serverless(").replace("»", ")")
    assert (tmp_path / "sums" / "server_app.py").read_text() == f"{FLOWER}{NEW}\n{wrapped}"
    assert "Nothing is left to do" in convert(tmp_path).output


@pytest.mark.parametrize(
    "returned",
    [
        "ServerAppComponents(strategy=strategy, config=config)",
        "ServerAppComponents(\n        config=config  # three rounds\n    )",
        "ServerAppComponents(config=(config), strategy=None)",
        "ServerAppComponents(config=(config))",
        "ServerAppComponents(config=config, strategy=None if context else strategy)",
        "ServerAppComponents(Server(client_manager=SimpleClientManager()), config)",
    ],
)
@pytest.mark.slow
def test_a_converted_server_fn_trains_without_a_server(
    returned: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    server = OLD_SERVER.replace(
        "import ServerApp,", "import Server, SimpleClientManager, ServerApp,"
    )
    before, _, after = server.partition("    return ")
    end = after[after.index("\n") :]
    server = f"{before}    config = ServerConfig(num_rounds=3)\n    return {returned}{end}"
    assert convert(make_app(tmp_path, server, OLD_CLIENT), "--apply").exit_code == 0
    assert "serverless(" in (tmp_path / "sums" / "server_app.py").read_text()
    run_app_in_process(tmp_path, 2, "num-server-rounds=3")
    (run,) = map(read_run, (tmp_path / "runs").iterdir())
    assert (run.config.status, run.config.num_nodes) == ("finished", 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "s = flower.FedAvg()\nif robust:\n    s = flower.Krum()\ns.start(g)",
        'kinds = {"mean": flower.FedAvg,\n"krum": flower.Krum}\n\nkinds[name]().start(g)',
        "def f(a):\n    return flower.Krum() if a else flower.FedAvg()\nf(x).start(g)",
        "def f(s):\n    s.start(grid)\nf(flower.Krum())\nf(flower.FedAvg())",
        f"{WRAPPER}Outer(flower.Krum() if robust else flower.FedAvg()).start(g)",
    ],
)
def test_a_choice_that_needs_a_server_gets_a_note(code: str, tmp_path: Path) -> None:
    done = convert(make_app(tmp_path, FLOWER + code))
    assert done.exit_code == 0
    assert "choice of strategy is not supported, and stops a run. Krum" in done.output


@pytest.mark.slow
@pytest.mark.parametrize("base", ["type(chosen)", "chosen.__class__"])
@pytest.mark.parametrize(("read", "has_note"), [("num_examples", False), ("parameters", True)])
def test_a_subclass_is_judged_with_each_base_that_it_may_have(
    base: str, read: str, has_note: bool, tmp_path: Path
) -> None:
    server = f"""\
chosen = fl.server.strategy.Krum() if robust else fl.server.strategy.FedAvg()
class Counting({base}):
    def aggregate_fit(self, number, results, failures):
        print([norm(reply.{read}) for _, reply in results])
        return super().aggregate_fit(number, results, failures)
app = fl.server.ServerApp(strategy=Counting())
"""
    done = convert(make_app(tmp_path, FLOWER + server))
    assert (done.exit_code, "Counting extends Krum" in done.output) == (0, True)
    assert (SINGLE_MODELS in done.output) == has_note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "noted"),
    [
        ("w = [parameters_to_ndarrays(r.parameters) for _, r in replies]", 7),
        ("replies.sort(key=lambda pair: norm(pair[1].parameters))", 7),
        ("print(norms(replies))", 4),
        ("save([r.content['arrays'] for r in replies])", 7),
        ("save([r.content.get(self.arrayrecord_key) for r in replies])", 7),
        ("save([r.content['model'].to_numpy_ndarrays() for r in replies])", 7),
        ("save([r.content.array_records for r in replies])", 7),
        ("print(sum(part.count_bytes() for r in replies for part in r.content.values()))", None),
        ("replies = [r for r in replies if not r.content['metrics']['late']]", None),
        ("save(super().aggregate_train(number, replies)[0].to_numpy_ndarrays())", None),
        ("print(self.parameters, self.best.parameters, net.parameters(), ins.parameters)", None),
    ],
)
@pytest.mark.parametrize("base", ["flower.FedAvg", "flower.Strategy"])
def test_code_that_handles_single_models_gets_only_a_note(
    line: str, noted: int | None, base: str, tmp_path: Path
) -> None:
    server = f"""\
def norms(replies):
    return [norm(reply.parameters) for _, reply in replies]
class Mine({base}):
    def aggregate_train(self, number, replies):
        {line}
Mine().start(g)
"""
    planned = plan_conversion(make_app(tmp_path, FLOWER + server))
    places = [places for text, places in planned.warnings.items() if SINGLE_MODELS in text]
    assert places == ([[f"sums/server_app.py:{noted}"]] if noted else [])
    assert not planned.obstacles


def test_a_server_that_handles_single_models_gets_only_a_note(tmp_path: Path) -> None:
    server = OWN_SERVER.format("found[2][0][0][1].parameters")
    done = convert(make_app(tmp_path, FLOWER + server))
    assert done.exit_code == 0
    assert f"Warning: sums/server_app.py:8\nThis code {SINGLE_MODELS}" in done.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "has_note"),
    [
        ("from flwr.common.gone.deeper import Record\nRecord()", True),
        ("import flwr.gone", True),
        ("from flwr.server.strategy.aggregate import weighted_loss_avg", False),
        ("try:\n    import flwr.gone\nexcept ImportError:\n    pass", False),
    ],
)
def test_a_module_that_flower_has_removed_gets_a_note(
    code: str, has_note: bool, tmp_path: Path
) -> None:
    done = convert(make_app(tmp_path, f"{SERVER}{code}\n"))
    assert (done.exit_code, "has no module flwr." in done.output) == (0, has_note)


def test_an_app_of_an_earlier_version_is_done(tmp_path: Path) -> None:
    server = SERVER.replace(f"{OLD} FedAvg", "from flwr_gossip.strategies import Gossip")
    client = CLIENT.replace("ClientApp()", "ClientApp(mods=[gossip_mod, *mods])")
    line = "from flwr_gossip.clients import gossip_mod\n"
    make_app(tmp_path, server.replace("FedAvg", "Gossip"), line + client)
    project = PROJECT.replace('["flwr', '["flwr-gossip", "flwr')
    source = '[tool.uv.sources]\nflwr-gossip = { path = "/home/me/flwr-gossip" }\n'
    (tmp_path / "pyproject.toml").write_text(project + source)
    assert '+fab-include = ["**/*.py"]' in convert(tmp_path, "--apply").output
    assert "Nothing is left to do" in convert(tmp_path, "--apply").output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("ClientApp()", "ClientApp(mods=[gossip_mod])"),
        ("ClientApp(client_fn)", "ClientApp(client_fn, mods=[gossip_mod])"),
        ("ClientApp(mods=[])", "ClientApp(mods=[gossip_mod])"),
        ("ClientApp(mods=[a, b])", "ClientApp(mods=[gossip_mod, a, b])"),
        ("ClientApp(mods=[\n    a,\n])", "ClientApp(mods=[\n    gossip_mod,\n    a,\n])"),
        ("ClientApp(f, mods)", "ClientApp(f, [gossip_mod, *(mods or [])])"),
        ("ClientApp(mods=None)", "ClientApp(mods=[gossip_mod])"),
        ("ClientApp(mods=a if b else c)", "ClientApp(mods=[gossip_mod, *((a if b else c) or [])])"),
        ("ClientApp(\n    f,  # it\n)", "ClientApp(\n    f,\n    mods=[gossip_mod],  # it\n)"),
    ],
)
def test_gossip_mod_becomes_the_first_mod(old: str, new: str, tmp_path: Path) -> None:
    line = "from flwr.clientapp import ClientApp\n"
    make_app(tmp_path, client=f"{line}app = {old}\n")
    convert(tmp_path, "--apply")
    changed = (tmp_path / "sums" / "client_app.py").read_text()
    assert changed == f"{line}from flwr_gossip.clients import gossip_mod\napp = {new}\n"


def test_an_import_alone_is_no_use_of_the_mod(tmp_path: Path) -> None:
    line = "from flwr_gossip.clients import gossip_mod\n"
    make_app(tmp_path, client=f"{line}{CLIENT}")
    convert(tmp_path, "--apply")
    changed = (tmp_path / "sums" / "client_app.py").read_text()
    assert changed == line + CLIENT.replace("ClientApp()", "ClientApp(mods=[gossip_mod])")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mods", "of_train", "new", "left"),
    [
        ("mods=[a, gossip_mod]", "", "mods=[gossip_mod, a]", ""),
        ("", "mods=[gossip_mod]", "mods=[gossip_mod]", "mods=[]"),
        ("", "mods=[gossip_mod, a]", "mods=[gossip_mod]", "mods=[a]"),
        ("", "mods=[a]", "mods=[gossip_mod]", "mods=[a]"),
    ],
)
def test_a_misplaced_mod_moves(
    mods: str, of_train: str, new: str, left: str, tmp_path: Path
) -> None:
    client = "from flwr_gossip.clients import gossip_mod\n" + CLIENT

    def written(mods: str, of_train: str) -> str:
        return client.replace("App()", f"App({mods})").replace("train()", f"train({of_train})")

    convert(make_app(tmp_path, client=written(mods, of_train)), "--apply")
    assert (tmp_path / "sums" / "client_app.py").read_text() == written(new, left)


def test_the_project_depends_on_this_package(tmp_path: Path) -> None:
    """Flower cannot read a pyproject.toml with a byte order mark, but Python can read a module."""
    file = make_app(tmp_path, "\ufeff" + SERVER) / "pyproject.toml"
    file.write_text("\ufeff" + PROJECT.replace('>=1.38"', '==1.12", "numpy<1.25"'))
    done = convert(tmp_path, "--apply")
    ours, flower, _ = tomllib.loads(file.read_text())["project"]["dependencies"]
    assert (ours.endswith("+vendored"), flower) == (True, "flwr[simulation]>=1.38")
    assert 'Raise "numpy<1.25"' in done.output
    assert (tmp_path / dependency.VENDORED / "setup.py").read_text() == "# a copy\n"
    assert (tmp_path / "sums" / "server_app.py").read_text().startswith("\ufeffimport")


def test_all_files_change_or_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = files_of(make_app(tmp_path))
    write_atomic = conversion.write_atomic

    def write(path: Path, parts: list[bytes], mode: int) -> None:
        if path.name == "setup.py":
            raise OSError(28, "No space left on device")
        write_atomic(path, parts, mode=mode)

    monkeypatch.setattr(conversion, "write_atomic", write)
    done = convert(tmp_path, "--apply")
    assert (done.exit_code, "No space left on device. Nothing was" in done.stderr) == (2, True)
    assert files_of(tmp_path) == before
    assert not (tmp_path / dependency.VENDORED).exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "exit_code"), [(LOGGING, 0), (MEDIAN, 0), ("class Mine(flower.Krum): ...", 1)]
)
@pytest.mark.parametrize(
    "use",
    [
        "from .parts import make\nmake().start(g)",
        "from . import parts\nparts.strategies.Mine().start(g)",
        "import sums.parts.strategies\nsums.parts.strategies.Mine().start(g)",
        "from sums.parts.strategies import *\nclass Sub(Mine): ...\nSub().start(g)",
    ],
)
def test_a_strategy_is_followed_through_modules(
    own: str, exit_code: int, use: str, tmp_path: Path
) -> None:
    """The app is two folders deep, and its code is below ``src``."""
    folder = tmp_path / "a" / "b"
    (folder / "src").mkdir(parents=True)
    (make_app(folder, use) / "sums").rename(folder / "src" / "sums")
    parts = folder / "src" / "sums" / "parts"
    parts.mkdir()
    (parts / "__init__.py").write_text("from .strategies import Mine as M\ndef make(): return M()")
    (parts / "strategies.py").write_text(FLOWER + own)
    (parts / "unused.py").write_text(f"{FLOWER}flower.Krum().start(grid)")
    done = convert(tmp_path, "--apply")
    assert (done.exit_code, "does not show" in done.output) == (exit_code, False), done.output
    refused = "server_app.py:2" if "Sub" in use else "parts/strategies.py:3"
    assert (f"In the way: src/sums/{refused}\n" in done.output) == bool(exit_code)
    assert ("Warning: src/sums/parts/strategies.py:5\n" in done.output) == (own == MEDIAN)
    assert exit_code or "does not look in src/" in done.output


def test_several_apps_are_named(tmp_path: Path) -> None:
    for name in ("one", "two", ".hidden"):
        (tmp_path / name).mkdir()
        make_app(tmp_path / name)
    done = convert(tmp_path, "--apply")
    assert done.exit_code == 2
    assert f"2 apps; give the folder of one: {tmp_path}/one, {tmp_path}/two\n" in done.stderr


def test_line_ends_of_old_macs_are_read(tmp_path: Path) -> None:
    convert(make_app(tmp_path, SERVER.replace("\n", "\r")), "--apply")
    assert "serverless(strategy).start(" in (tmp_path / "sums" / "server_app.py").read_text()


def test_line_ends_of_windows_are_kept(tmp_path: Path) -> None:
    file = make_app(tmp_path) / "sums" / "server_app.py"
    file.write_bytes(SERVER.replace("\n", "\r\n").encode())
    convert(tmp_path, "--apply")
    changed = file.read_bytes()
    assert b"serverless" in changed
    assert changed.count(b"\n") == changed.count(b"\r\n") == SERVER.count("\n") + 1


@pytest.mark.slow
@pytest.mark.parametrize("side", ["Server", "Client"])
def test_central_dp_with_fixed_clipping_is_converted(side: str, tmp_path: Path) -> None:
    line = f"s = flower.DifferentialPrivacy{side}SideFixedClipping(flower.FedAvg(), 1)\ns.start(g)"
    client = f"from flwr.clientapp.mod import fixedclipping_mod\n{CLIENT}"
    client = client.replace("@app.train()", "@app.train(mods=[fixedclipping_mod])")
    assert client.count("fixedclipping_mod") == 2
    done = convert(make_app(tmp_path, f"{FLOWER}{line}\n", client), "--apply")
    assert done.exit_code == 0, done.output
    assert "serverless(s).start(g)" in (tmp_path / "sums" / "server_app.py").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("flower.FedXgbBagging().start(g)", "decision trees"),
        (
            "s = flower.FedAvg()\ns = flower.DifferentialPrivacyServerSideAdaptiveClipping(s, 1)\n"
            "s.start(g)",
            "FixedClipping",
        ),
        (
            "class Mine(flower.DifferentialPrivacyServerSideFixedClipping): ...\n"
            "Mine(flower.FedAvg(), 1).start(g)",
            "Use Flower's class itself",
        ),
        (
            "s = flower.DifferentialPrivacyClientSideFixedClipping(flower.Krum(), 1)\ns.start(g)",
            "robust=1",
        ),
        ("fl.server.ServerApp(strategy=fl.server.strategy.FedMedian())", "robust=1"),
        ("class Mine(flower.Krum): ...\nMine().start(g)", "Mine extends Krum"),
        (f"{OLD} Krum\nclass Krum(Krum): ...\nKrum().start(g)", "Krum extends Krum"),
        ("class Mine(flower.FedProx, flower.Krum): ...\nMine().start(g)", "Mine extends Krum"),
        (f"{WRAPPER}Outer(Outer(inner=flower.Krum())).start(g)", "Krum compares"),
        (f"{PROXY}Proxy(flower.Krum()).start(grid)", "Krum compares"),
        ("fl.server.workflow.DefaultWorkflow()(grid, context)", "server_fn"),
        ("fl.server.ServerAppComponents(**parts)", "Write strategy=... in this call"),
    ],
)
def test_a_server_that_cannot_be_converted(line: str, says: str, tmp_path: Path) -> None:
    before = files_of(make_app(tmp_path, f"{FLOWER}{line}\n"))
    done = convert(tmp_path, "--apply")
    assert done.exit_code == 1
    assert "In the way: sums/server_app.py:" in done.output
    assert says in done.output
    assert files_of(tmp_path) == before


@pytest.mark.parametrize(
    ("server", "client", "says"),
    [
        (
            SERVER.replace("strategy.start(grid,", "grid.send_and_receive("),
            CLIENT,
            "In the way: sums/server_app.py:13\nThe ServerApp sends its own messages",
        ),
        (
            SERVER.replace(
                "result = strategy.start(", "for _ in rounds:\n\n      grid.push_messages("
            ),
            CLIENT,
            "In the way: sums/server_app.py:13\nThe ServerApp sends its own messages",
        ),
        (
            SERVER.replace("strategy.start(", "print("),
            CLIENT,
            "In the way: sums.server_app:app\nThis ServerApp starts no strategy",
        ),
        (SERVER, "", "In the way: sums.client_app:app\nNo module of the app calls ClientApp"),
        (
            SERVER,
            "from flwr.client.mod import secaggplus_mod\nmods = [secaggplus_mod]",
            "In the way: sums/client_app.py:2\nThe project uses secure aggregation",
        ),
    ],
)
def test_an_app_without_a_part_to_convert(
    server: str, client: str, says: str, tmp_path: Path
) -> None:
    done = convert(make_app(tmp_path, server, client), "--check")
    assert (done.exit_code, says in done.output) == (1, True), done.output


SECAGG_SERVER = """\
from flwr.server import LegacyContext, ServerApp
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

app = ServerApp()

@app.main()
def main(grid, context):
    context = LegacyContext(context, strategy=FedAvg({}))
    workflow = DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(3, 2))
    workflow(grid, context)
"""


@pytest.mark.parametrize("arguments", ["", "initial_parameters=first_model()"])
def test_a_secagg_project_hears_if_it_lacks_a_first_model(arguments: str, tmp_path: Path) -> None:
    client = OLD_CLIENT.replace("(client_fn)", "(client_fn, mods=[secaggplus_mod])")
    client = f"from flwr.client.mod import secaggplus_mod\n{client}"
    planned = plan_conversion(make_app(tmp_path, SECAGG_SERVER.format(arguments), client))
    assert planned.is_secure and not planned.obstacles
    assert any("needs initial_parameters" in text for text in planned.warnings) != bool(arguments)


def test_a_project_from_before_apps(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(
        "import flwr as fl\nfl.server.start_server()\nfl.client.start_client()\n"
    )
    done = convert(tmp_path)
    assert done.exit_code == 1
    assert "In the way: main.py\n" in done.output
    assert "--client 'python main.py ARGUMENTS'" in done.output


def test_apps_without_a_pyproject_are_changed_in_place(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(SERVER + CLIENT)
    assert convert(tmp_path, "--apply").exit_code == 0
    (text,) = files_of(tmp_path).values()
    assert "serverless(strategy).start(" in text
    assert "ClientApp(mods=[gossip_mod])" in text


EXPERIMENT = """\
import flwr as fl
class Experiment:
    def server_fn(self, context):
        return fl.server.ServerAppComponents(strategy=self.strategy)
    def run(self):
        run_simulation(fl.server.ServerApp(server_fn=self.server_fn), fl.client.ClientApp(make))
"""


@pytest.mark.parametrize(("name", "exit_code"), [("", 0), ("FedAvg", 0), ("Krum", 1)])
def test_an_app_in_a_class_gets_its_strategy_from_a_script(
    name: str, exit_code: int, tmp_path: Path
) -> None:
    (tmp_path / "lab.py").write_text(EXPERIMENT)
    (tmp_path / "draft.py").write_text("import lab\ndef broken(:")
    if name:
        start = f"if __name__ == '__main__':\n    lab.Experiment(fl.server.strategy.{name}()).run()"
        (tmp_path / "go.py").write_text(f"{FLOWER}import lab\n{start}")
    assert convert(tmp_path, "--apply").exit_code == exit_code
    assert ("serverless(self.strategy)" in files_of(tmp_path)["lab.py"]) == (exit_code == 0)


def test_scripts_with_apps_count_if_the_named_app_does_not_exist(tmp_path: Path) -> None:
    script = """\
if __name__ == "__main__":
    for strategy in strategies:
        run_simulation(fl.server.ServerApp(strategy=«strategy»), client)
    run_simulation(fl.server.ServerApp(strategy=«last»), client)
"""
    make_app(tmp_path, "def server_fn(context): ...")
    (tmp_path / "go.py").write_text(FLOWER + script.replace("«", "").replace("»", ""))
    output = convert(tmp_path, "--apply").output
    assert ("server_app.py has no 'app'" in output, "To run the app" in output) == (True, False)
    assert files_of(tmp_path)["go.py"].endswith(
        script.replace("«", "serverless(").replace("»", ")")
    )


@pytest.mark.parametrize(
    ("server", "says"),
    [
        ("x = f'{y[1]'", "If the project needs a later Python than 3."),
        ("x = 1\ndef broken(:\n", "server_app.py:2: invalid syntax; correct this first"),
        ("x = 1\0", "server_app.py is not text in UTF-8"),
        (None, "serverapp in [tool.flwr.app.components] of"),
    ],
)
def test_mistakes_give_one_line(server: str | None, says: str, tmp_path: Path) -> None:
    make_app(tmp_path, server or "")
    if server is None:
        (tmp_path / "sums" / "server_app.py").unlink()
    done = convert(tmp_path, "--apply")
    assert done.exit_code == 2
    assert done.stderr.startswith("flwr-gossip convert: error: ")
    assert (says in done.stderr, done.stderr.count("\n")) == (True, 1), done.stderr


def test_a_folder_without_an_app(tmp_path: Path) -> None:
    done = convert(tmp_path)
    assert (done.exit_code, "give the folder of a Flower app" in done.stderr) == (2, True)
