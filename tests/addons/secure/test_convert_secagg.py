"""Projects with Flower's secure aggregation get ``secure=True``, or are refused with advice."""

import re
import runpy
import textwrap

import numpy as np
import pytest
from flwr.app import Context, RecordDict
from flwr.client.mod import secagg_mod, secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import bytes_to_ndarray, ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAdam, FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow, SecAggWorkflow
from typer.testing import CliRunner

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError, RosterError
from flwr_gossip.server_free.options.needs_server import why_unsupported
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.convert.planning import plan_conversion
from support.flower_projects import INITIAL, Project, assert_close, with_initial
from support.script_projects import write

pytestmark = [pytest.mark.usefixtures("offline_convert"), pytest.mark.usefixtures("small_copy")]

PROJECT = """\
[project]
name = "sums"
version = "1.0.0"
dependencies = []
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "server:app"
clientapp = "client:app"
[tool.flwr.app.config]
secure = false
"""
SERVER = """\
import numpy as np
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

app = ServerApp()


@app.main()
def main(grid, context):
    strategy = FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
    context = LegacyContext(context, ServerConfig(num_rounds=2), strategy=strategy)
BODY
"""
CLIENT = """\
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod


class Site(NumPyClient):
    def __init__(self, number):
        self.number = number

    def fit(self, parameters, config):  # Flower's SecAgg+ would clip this
        return [parameters[0] + 100 * self.number - 50], 5000 * (self.number + 1), {}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1, {}


def client_fn(context):
    return Site(context.node_config["partition-id"]).to_client()


app = ClientApp(client_fn, mods=[secaggplus_mod])
"""
STEP = "SecAggPlusWorkflow(3, 2, max_weight=10, timeout=5)"
USUAL = f"workflow = DefaultWorkflow(fit_workflow={STEP})\nworkflow(grid, context)"
PLAIN = "workflow = DefaultWorkflow()\nworkflow(grid, context)"


def make(folder, body=USUAL, client=CLIENT, server=SERVER, **more):
    server = server.replace("BODY", textwrap.indent(body, "    "))
    modules = {"server": server, "client": client, **more}
    write(folder, {"pyproject.toml": PROJECT} | {f"{k}.py": v for k, v in modules.items()})
    return folder


def converted(folder, strategy=None):
    conversion = plan_conversion(folder, strategy=strategy)
    assert not conversion.obstacles
    conversion.apply()
    assert not plan_conversion(folder).changes
    return (folder / "server.py").read_text(), (folder / "client.py").read_text()


def with_mods(mods, before=""):
    return CLIENT.replace("app = ", f"{before}app = ").replace("[secaggplus_mod])", f"{mods})")


def new_context():
    return Context(1, 1, {}, RecordDict(), {})


def model_in(context):
    return [bytes_to_ndarray(array.data) for array in context.state["parameters"].values()]


# ----- convert


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        USUAL,
        f"step = {STEP}  # masks\n{USUAL.replace(STEP, 'step')}",
        USUAL.replace(f"fit_workflow={STEP}", f"\n    {STEP},\n    None,\n"),
    ],
)
def test_the_workflow_and_the_mod_become_the_option(tmp_path, body):
    server, client = converted(make(tmp_path, body))
    assert server == (
        SERVER.replace("BODY", textwrap.indent(PLAIN, "    "))
        .replace(", SecAggPlusWorkflow", "\nfrom flwr_gossip.strategies import serverless")
        .replace("strategy=strategy", "strategy=serverless(strategy, secure=True)")
    )
    ours = CLIENT.replace("flwr.client.mod", "flwr_gossip.clients")
    assert client == ours.replace("secaggplus_mod", "gossip_mod")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("client", "expected"),
    [
        (with_mods("[own, secaggplus_mod, last]"), "mods=[gossip_mod, own, last]"),
        (with_mods("mods", "mods = [secaggplus_mod, own]\n"), "mods = [gossip_mod, own]"),
        (CLIENT.replace("secaggplus_mod", "secagg_mod"), "mods=[gossip_mod]"),
        (with_mods("[masks]").replace("plus_mod", "plus_mod as masks"), "mods=[gossip_mod]"),
    ],
)
def test_other_mods_stay(tmp_path, client, expected):
    server, client = converted(make(tmp_path, client=client))
    assert expected in client and "secagg" not in client and "secure=True" in server


def test_a_context_without_a_strategy_gets_a_secure_fedavg(tmp_path):
    server = SERVER.replace(", strategy=strategy", "").replace("SecAggPlus", "SecAgg")
    body = "DefaultWorkflow(SecAggWorkflow(0.5))(grid, context)"
    server, _ = converted(make(tmp_path, body, server=server))
    assert "strategy=serverless(FedAvg(), secure=True)" in server and "SecAgg" not in server


@pytest.mark.slow
def test_a_plain_workflow_is_converted_without_the_option(tmp_path):
    server, _ = converted(make(tmp_path, PLAIN, with_mods("[]")))
    assert "strategy=serverless(strategy))" in server


SUBCLASS = "class Mine(SecAggPlusWorkflow): ...\n"
ALIAS = "from flwr.client.mod import secaggplus_mod as masks"
REFUSED = {
    "subclass": ("subclass", {"body": SUBCLASS + USUAL.replace(STEP, "Mine(3, 2)")}),
    "own DefaultWorkflow": (
        "steps of its own",
        {"body": "class Own(DefaultWorkflow): ...\n" + USUAL.replace("DefaultWorkflow", "Own")},
    ),
    "switched off": (
        "a condition",
        {"body": USUAL.replace(STEP, f"{STEP} if context.run_config['secure'] else None")},
    ),
    "two workflows": ("exactly one such", {"body": f"{USUAL}\nDefaultWorkflow()(grid, context)"}),
    "own evaluation": ("steps of its own", {"body": USUAL.replace(STEP, f"{STEP}, **more")}),
    "wrapped step": ("always gets", {"body": USUAL.replace(STEP, f"timed({STEP})")}),
    "changed step": (
        "always gets",
        {"body": f"step = {STEP}\nstep.timeout = 3\n{USUAL.replace(STEP, 'step')}"},
    ),
    "own loop": ("exactly one such", {"body": f"{STEP}(grid, context)"}),
    "other strategy": ("replace the strategy", {"body": f"context.strategy = FedAvg()\n{USUAL}"}),
    "other context": ("which context", {"body": f"context = library.adapt(context)\n{USUAL}"}),
    "second context": ("exactly one strategy", {"body": f"LegacyContext(context)\n{USUAL}"}),
    "by hand": (
        "converted in part",
        {"body": f"from flwr_gossip.strategies import serverless\nf = serverless\n{USUAL}"},
    ),
    "no workflow": ("no workflow", {"body": PLAIN}),
    "no mod": ("no mod", {"client": with_mods("[]")}),
    "optional mod": ("always has", {"client": with_mods("[secaggplus_mod] if ask() else []")}),
    "mod of another module": (
        "no workflow",
        {"body": PLAIN, "client": with_mods("[masks]", "from own import masks\n"), "own": ALIAS},
    ),
    "mod by its name": (
        "no workflow",
        {"body": PLAIN, "client": with_mods("[getattr(mods, 'secaggplus_mod')]")},
    ),
    "star import": (
        "no workflow",
        {"body": PLAIN, "client": CLIENT.replace("import secaggplus_mod", "import *")},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED)
def test_any_doubt_is_refused_with_the_lines_to_change(tmp_path, case):
    reason, files = REFUSED[case]
    obstacles = plan_conversion(make(tmp_path, **files)).obstacles
    assert any("must not get lost" in text and reason in text for text in obstacles), obstacles
    assert any("serverless(strategy, secure=True)" in text for text in obstacles)


def test_a_refusal_names_the_strategy_the_workflow_and_the_mod(tmp_path):
    obstacles = plan_conversion(make(tmp_path, **REFUSED["switched off"][1])).obstacles
    places = [set(one) for one in obstacles.values()]
    assert places == [{"server.py:14"}, {"server.py:13"}, {"server.py:14"}, {"client.py:20"}]


@pytest.mark.slow
def test_scripts_do_not_replace_a_secure_app(tmp_path):
    script = "import flwr as fl\nfl.simulation.start_simulation(num_clients=3)"
    make(tmp_path, PLAIN, script=script)
    assert "--server" not in str(plan_conversion(tmp_path).obstacles)
    assert "must not get lost" in str(plan_conversion(tmp_path, "script.py").obstacles)


def test_scripts_with_the_mod_are_refused(tmp_path):
    script = f"{CLIENT}import flwr as fl\nfl.simulation.start_simulation(num_clients=3)"
    write(tmp_path, {"main.py": script})
    assert "serverless_app.py, will need" in str(plan_conversion(tmp_path).obstacles)


@pytest.mark.slow
def test_the_command_says_what_becomes_of_the_arguments_and_what_a_run_needs(tmp_path):
    make(tmp_path, server=SERVER.replace("FedAvg(", "FedAvg(min_available_clients=2, "))
    first, second = (CliRunner().invoke(app, ["convert", str(tmp_path), "--apply"]) for _ in "12")
    dropped = re.findall(r"\n    ([\w, ]+): .*\.(?=\n)", first.output.partition("are dropped:")[2])
    assert dropped == ["num_shares", "reconstruction_threshold", "max_weight", "timeout"]
    assert "To keep the threshold, set gossip-min-group" in first.output
    assert "needs site_metrics=True" in first.output
    for done in (first, second):
        assert done.exit_code == 0
        for words in ("does not support 2 nodes", "TLS", "gossip-min-group=3", "--nodes 3"):
            assert words in done.output


SUBCLASS = "class Own(FedAvg):\n        def aggregate_evaluate(*_): ...\n    "


@pytest.mark.parametrize(
    ("old", "new", "shows"),
    [
        ("FedAvg(", "FedAvg(evaluate_metrics_aggregation_fn=min, ", True),
        ("FedAvg(", "FedAvg(**{'fit_metrics_aggregation_fn': min}, ", True),
        ("strategy = FedAvg(", f"{SUBCLASS}strategy = Own(", True),
        ("FedAvg(", "FedAvg(evaluate_metrics_aggregation_fn=None, ", False),
    ],
)
def test_own_code_for_metrics_still_gets_those_of_the_sites(old, new, shows, tmp_path):
    make(tmp_path, server=SERVER.replace(old, new))
    conversion = plan_conversion(tmp_path)
    conversion.apply()
    assert ("site_metrics=True" in (tmp_path / "server.py").read_text()) == shows
    assert ("gossip-min-group decline" in str(conversion.warnings)) == shows


# ----- runs


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes")
@pytest.mark.parametrize("strategy", [None, "Teleportation"])
def test_the_converted_project_gives_the_unmasked_mean(tmp_path, strategy):
    text, _ = converted(make(tmp_path, f"{USUAL}\nmain.context = context"), strategy)
    assert ", secure=True)" in text
    server, client = (runpy.run_path(tmp_path / name) for name in ("server.py", "client.py"))
    with InProcessGrid(client["app"], 3, max_workers=3) as grid:
        server["app"](grid, new_context())
    context, step = server["main"].context, np.average([-50, 50, 150], weights=[1, 2, 3])
    np.testing.assert_allclose(model_in(context), [[2 * step] * 2], rtol=1e-7)
    assert dict(context.history.losses_distributed) == pytest.approx({1: step, 2: 2 * step})


CLIPPED = "strategy = fl.server.strategy.DifferentialPrivacy{}SideFixedClipping(strategy, 0, 2, 3)"


def with_clipping(side):
    wrapping = f"    import flwr as fl\n    {CLIPPED.format(side)}\n    context = "
    return SERVER.replace("    context = ", wrapping)


def test_central_privacy_inside_the_workflow_still_clips(tmp_path):
    before = "from flwr.client.mod import fixedclipping_mod\n"
    client = with_mods("[secaggplus_mod, fixedclipping_mod]", before)
    body = f"{USUAL}\nmain.context = context"
    _, client = converted(make(tmp_path, body, client, with_clipping("Client")))
    assert "mods=[gossip_mod, fixedclipping_mod]" in client
    server, client = (runpy.run_path(tmp_path / name) for name in ("server.py", "client.py"))
    with InProcessGrid(client["app"], 3) as grid:
        server["app"](grid, new_context())
    step = np.mean([-2, 2, 2]) / np.sqrt(2)  # the updates' norms, with equal weights
    np.testing.assert_allclose(model_in(server["main"].context), [[2 * step] * 2], rtol=1e-5)


def test_central_privacy_alone_gets_the_advice_for_secure_runs(tmp_path):
    conversion = plan_conversion(make(tmp_path, PLAIN, with_mods("[]"), with_clipping("Server")))
    assert conversion.is_secure and not conversion.obstacles


def run_workflow(strategy, workflow=None, mods=(gossip_mod,), project=None):
    """Return the context after three rounds."""
    context = LegacyContext(new_context(), ServerConfig(3), strategy)
    client = ClientApp((project or Project())._client, mods=list(mods))
    with InProcessGrid(client, 4, max_workers=1) as grid:
        (workflow or DefaultWorkflow())(grid, context)
    return context


def with_callbacks(kind, **options):
    return kind(
        evaluate_fn=lambda round, arrays, config: (float(arrays[0].sum()), {"round": round}),
        on_fit_config_fn=lambda round: {"round": round},
        fit_metrics_aggregation_fn=lambda pairs: {"count": sum(count for count, _ in pairs)},
        **options,
    )


STRATEGIES = {
    "callbacks": lambda: with_callbacks(FedAvg),
    "planned": FedAvg,
    "optimizer": lambda: with_callbacks(
        FedAdam, initial_parameters=ndarrays_to_parameters(INITIAL)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", STRATEGIES)
def test_a_workflow_gets_flowers_model_and_history(kind):
    workflow = DefaultWorkflow()
    found = run_workflow(serverless(STRATEGIES[kind]()), workflow)
    expected = run_workflow(STRATEGIES[kind](), workflow)  # which is as it was
    assert_close(model_in(found), model_in(expected))
    for name in ("losses_centralized", "losses_distributed"):
        ours, theirs = (dict(getattr(one.history, name)) for one in (found, expected))
        assert ours == pytest.approx(theirs)
    for name in ("metrics_centralized", "metrics_distributed_fit"):
        assert getattr(found.history, name) == getattr(expected.history, name)
    assert_close(found.strategy.gossip_result.arrays, model_in(expected))


@pytest.mark.slow
def test_a_workflow_resumes_after_an_error(tmp_path):
    def fail(pairs):
        if 3 in failing.asked("train"):
            raise OSError("the disk is gone")
        return {}

    def strategy():
        made = with_callbacks(FedAvg)
        made.fit_metrics_aggregation_fn = fail
        return made

    workflow, failing = DefaultWorkflow(), Project()
    with pytest.raises(OSError, match="the disk is gone"):
        run_workflow(serverless(strategy(), checkpoint=tmp_path), workflow, project=failing)
    assert vars(workflow) == vars(DefaultWorkflow())
    failing.calls.clear()
    project = Project()
    expected = run_workflow(strategy())
    for _ in range(2):  # the second time, the run is complete
        found = run_workflow(serverless(strategy(), resume=tmp_path), workflow, project=project)
        assert_close(model_in(found), model_in(expected))
        losses = dict(expected.history.losses_distributed)
        assert dict(found.history.losses_distributed) == pytest.approx(losses)
        assert project.asked("train") == {3: [0, 1, 2, 3]}


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


@pytest.mark.parametrize(
    ("workflow", "says"),
    [
        (DefaultWorkflow(SecAggPlusWorkflow(3, 2)), r"SecAggPlusWorkflow\. .*DefaultWorkflow\(\)"),
        (DefaultWorkflow(SecAggWorkflow(2)), r"Write serverless\(strategy, secure=True\)"),
        (DefaultWorkflow(None, print), "leave evaluate_workflow out"),
    ],
)
def test_a_workflow_with_other_steps_stops_before_any_client_is_called(workflow, says):
    project = Project()
    with pytest.raises(PlanError, match=says):
        run_workflow(serverless(FedAvg()), workflow, project=project)
    assert not project.calls


def test_a_workflow_refuses_a_wrapper_around_serverless():
    with pytest.raises(PlanError, match="around the outermost strategy"):
        run_workflow(Wrapper(serverless(FedAvg())))


def test_a_workflow_without_rounds_is_refused():
    context = LegacyContext(new_context(), ServerConfig(0), serverless(FedAvg()))
    with (
        InProcessGrid(ClientApp(), 2) as grid,
        pytest.raises(PlanError, match=r"num_rounds must be .*, got 0"),
    ):
        DefaultWorkflow()(grid, context)


@pytest.mark.parametrize("mod", [secaggplus_mod, secagg_mod])
def test_a_mod_that_was_left_says_what_to_write(mod):
    with pytest.raises(RosterError, match="gossip_mod in place of secaggplus_mod"):
        run_workflow(serverless(with_initial(FedAvg()), secure=True), mods=[gossip_mod, mod])


def test_an_error_in_a_project_with_such_a_name_is_not_taken_for_the_mod():
    assert not why_unsupported("ImportError: cannot import name 'Net' from 'secagg_demo.task'")
