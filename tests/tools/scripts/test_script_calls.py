"""A script's call gets the thread, the ids and the treatment of its arguments that Flower gives."""

import json

import pytest
from flwr.app import Context, RecordDict

from flwr_gossip.clients import Scripts, gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.support.tracebacks import with_location
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.scripts import apps
from support.script_projects import write

HEAD = """
import json, sys, threading
import flwr as fl
import numpy as np
from flwr.client import start_client, start_numpy_client
from flwr.server import start_server
from flwr.simulation import start_simulation

def note(*values):
    with open("notes", "a") as file:
        print(json.dumps(values), file=file)

class Client(fl.client.NumPyClient):
    def __init__(self, name=""):
        self.name = name

    def get_parameters(self, config):
        return [np.zeros(2)]

    def fit(self, parameters, config):
        return parameters, 1, {"name": self.name}

class Strategy(fl.server.strategy.FedAvg):
    def aggregate_fit(self, round, results, failures):
        for proxy, result in results:
            note(getattr(proxy, "partition_id", None), proxy.cid, result.metrics["name"])
        return super().aggregate_fit(round, results, failures)

strategy = Strategy(fraction_evaluate=0)
"""
THREADS = """
import contextvars, sqlite3
variable = contextvars.ContextVar("variable", default="lost")
variable.set("kept")
own = threading.get_ident()
database = sqlite3.connect(":memory:")

def look(where):
    database.execute("select 1")
    note(where, threading.get_ident() == own, variable.get())

class Looking(Client):
    def get_properties(self, config):
        look("get_properties")
        return {}

    def get_parameters(self, config):
        look("get_parameters")
        return [np.zeros(2)]

    def fit(self, parameters, config):
        look("fit")
        return parameters, 1, {}

    def evaluate(self, parameters, config):
        look("evaluate")
        return 0.0, 1, {}

def client_fn(context):
    look("client_fn")
    return Looking().to_client()
"""
ASKING = """
class Asking(fl.server.strategy.FedAvg):
    def initialize_parameters(self, client_manager):
        client_manager.sample(1)[0].get_properties(fl.common.GetPropertiesIns({}), None, 0)
"""
Elsewhere = type("ShardedGrid", (InProcessGrid,), {})


class Remote:
    """A grid that tells nothing about its nodes, as that of a SuperLink."""

    def __init__(self, grid):
        self._grid = grid

    def __getattr__(self, name):
        return getattr(self._grid, name)


@pytest.fixture(autouse=True)
def new_process():
    yield
    apps._forget_nodes()


def run(folder, server, client=None, wrap=serverless, kind=InProcessGrid, seen=None, **options):
    write(folder, {"server.py": HEAD + server, "client.py": HEAD + (client or ""), "notes": ""})
    config = {"server-command": "server.py"} | ({"client-command": "client.py"} if client else {})
    scripts = Scripts(str(folder / "app.py"))
    with kind(scripts.client_app([gossip_mod]), 2, run_config=config, **options) as grid:
        context = Context(1, 1, {}, RecordDict(), config)
        scripts.server_app(wrap)(seen(grid) if seen else grid, context)
    return [json.loads(line) for line in (folder / "notes").read_text().splitlines()]


def plain(strategy):
    return strategy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_pair", "options"),
    [
        (True, {}),
        (True, {"wrap": plain}),
        (True, {"max_workers": 2}),
        (True, {"kind": Elsewhere}),
        (False, {}),
        (False, {"kind": Elsewhere, "wrap": plain}),
    ],
)
def test_a_client_runs_in_the_thread_of_its_script(tmp_path, is_pair, options):
    if is_pair:
        client = THREADS + "start_client(server_address='', client_fn=client_fn)"
        notes = run(tmp_path, ASKING + "start_server(strategy=Asking())", client, **options)
    else:
        start = "start_simulation(client_fn=client_fn, num_clients=2, strategy=Asking())"
        notes = run(tmp_path, THREADS + ASKING + start, **options)
    places = ("client_fn", "get_properties", "get_parameters", "fit", "evaluate")
    assert set(map(tuple, notes)) == {(place, True, "kept") for place in places}


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [serverless, plain])
@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        ("lambda cid: Client(cid), num_clients=2", [[0, "0", "0"], [1, "1", "1"]]),
        ("lambda site: Client(site), clients_ids=['7', 'b']", [[1, "b", "b"], [7, "7", "7"]]),
        (
            "lambda c: Client(repr([str(c.node_id), *c.node_config.values()])), num_clients=2",
            [[0, "1000", "['1000', '0', '2']"], [1, "1001", "['1001', '1', '2']"]],
        ),
    ],
)
def test_simulated_clients_and_their_proxies_have_flowers_ids(tmp_path, arguments, wanted, wrap):
    start = f"start_simulation(client_fn={arguments}, strategy=strategy)"
    assert sorted(run(tmp_path, start, wrap=wrap)) == wanted


def test_nodes_of_a_superlink_are_asked_for_their_partitions(tmp_path):
    start = "start_simulation(client_fn=lambda cid: Client(cid), num_clients=2, strategy=strategy)"
    options = {"wrap": plain, "seen": Remote}
    notes = run(tmp_path, start, node_config=lambda i: {"partition-id": 1 - i}, **options)
    assert sorted(notes) == [[0, "0", "0"], [1, "1", "1"]]
    for partition, text in [(0, "the same partition-id"), (2, "must be between 0 and 1, got 2")]:
        with pytest.raises(PlanError, match=text):
            run(tmp_path, start, node_config=lambda _, p=partition: {"partition-id": p}, **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [InProcessGrid, Elsewhere])
def test_start_client_gives_a_bare_context_with_a_state(tmp_path, kind):
    client = """
def client_fn(c):
    note(c.run_id, c.node_id, c.node_config, c.run_config, list(c.state))
    c.state["mine"] = fl.common.ConfigRecord()
    return Client().to_client()
start_client(server_address="", client_fn=client_fn)
"""
    notes = run(tmp_path, "start_server()", client, kind=kind)
    assert (notes[0], notes[-1]) == ([0, -1, {}, {}, []], [0, -1, {}, {}, ["mine"]])


@pytest.mark.slow
def test_calls_of_flower_zero_work(tmp_path, caplog):
    client = """
class Old(Client):
    def get_parameters(self):
        return [np.zeros(2)]

    def fit(self, parameters, config):
        return self.get_parameters(), 1, {"name": ""}

start_numpy_client("localhost:8080", Old(), 1000, b"certificate")
"""
    server = "start_server('localhost:8080', None, {'num_rounds': 3}, strategy)"
    assert len(run(tmp_path, server, client)) == 6
    assert caplog.text.count("root_certificates of start_numpy_client is not used") == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", [InProcessGrid, Elsewhere])
def test_the_arguments_of_a_simulation_are_applied_or_named(tmp_path, caplog, kind):
    caplog.set_level("INFO", "flwr")
    start = """start_simulation(
        client_fn=lambda cid: Client(), num_clients=2, num_rounds=2, strategy=strategy,
        client_resources={"num_gpus": 0}, actor_kwargs={"on_actor_init_fn": lambda: note("actor")})
"""
    notes = run(tmp_path, start, kind=kind)
    assert notes[0] == ["actor"] and len(notes) == 5
    assert "arguments of start_simulation: client_resources" in caplog.text


@pytest.mark.slow
def test_a_forced_last_evaluation_is_accepted_if_all_clients_evaluate(tmp_path, caplog):
    caplog.set_level("INFO", "flwr")
    client = """
class Evaluating(Client):
    def evaluate(self, parameters, config):
        note("evaluated")
        return 0.0, 1, {}

start_numpy_client(server_address="", client=Evaluating())
"""
    notes = run(tmp_path, "start_server(force_final_distributed_eval=True)", client)
    assert notes[-2:] == [["evaluated"]] * 2
    assert "arguments of start_server: force_final_distributed_eval" in caplog.text


SIMULATE = "start_simulation(client_fn=lambda cid: Client(), "


@pytest.mark.parametrize(
    ("start", "text"),
    [
        (SIMULATE + "clients_ids=['a', 'b', 'c'])", r"len\(clients_ids\)=3, but there are 2"),
        (SIMULATE + "clients_ids=['a', 'a'])", "Give each id once"),
        (SIMULATE + "clients_ids=['a', 'b'], num_clients=3)", "leave out num_clients"),
        (SIMULATE + ")", "num_clients must be .*, got None"),
        (SIMULATE + "num_clients=2, actor_type=Client)", "actor_type is a class of the project"),
        (
            SIMULATE + "num_clients=2, actor_kwargs={'a': 1})",
            "actor_kwargs may only contain on_actor_init_fn, got a",
        ),
        (SIMULATE + "num_clients=2, mods=[])", "Add them in serverless_app.py"),
        ("start_simulation(client_fn=lambda: 0, num_clients=2)", "with one argument"),
        ("start_server(config={'rounds': 3})", "write config=ServerConfig"),
        (
            "strategy.fraction_evaluate = 0.5; "
            "start_server(strategy=strategy, force_final_distributed_eval=True)",
            "has removed force_final",
        ),
        ("start_server('a', server_address='b')", "by position"),
        (
            "Strategy.evaluate = lambda self, parameters: None; start_server(strategy=strategy)",
            r"Strategy.evaluate \(server.py, line \d+\)",
        ),
    ],
)
def test_an_argument_that_cannot_be_applied_is_refused(tmp_path, start, text):
    with pytest.raises(PlanError, match=text):
        run(tmp_path, f"try:\n    {start}\nexcept Exception:\n    pass")


def test_a_script_that_exits_after_an_error_keeps_its_place(tmp_path):
    with pytest.raises(ValueError, match="half") as caught:
        run(tmp_path, "try:\n    float('half')\nexcept Exception:\n    sys.exit(1)")
    assert with_location(caught.value).endswith(f"(server.py, line {HEAD.count(chr(10)) + 2})")


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [plain, serverless])
def test_a_script_may_begin_with_an_unfitted_model(tmp_path, wrap):
    client = """
class Unfitted(Client):
    calls = 0

    def get_parameters(self, config):
        return []

    def fit(self, parameters, config):
        self.calls += 1
        return [sum(parameters, np.full((1, 2), float(self.calls)))], 1, {}

start_client(server_address="x", client=Unfitted().to_client())
"""
    server = """
look = lambda round, arrays, config: note([array.tolist() for array in arrays])
strategy = fl.server.strategy.FedAvg(fraction_evaluate=0, evaluate_fn=look)
start_server(strategy=strategy, config=fl.server.ServerConfig(num_rounds=2))
"""
    assert run(tmp_path, server, client, wrap) == [[[]], [[[[1, 1]]]], [[[[3, 3]]]]]
