"""Scripts that start their clients in processes or threads give each node one of them."""

import tomllib

import numpy as np
import pytest
from flwr.app import Context, RecordDict
from flwr.common import parameters_to_ndarrays

from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.tools.convert.planning import plan_conversion
from support.script_projects import restarted, write
from support.simulated_apps import run_app_in_process

pytestmark = pytest.mark.usefixtures("small_copy")

HEAD = """
import multiprocessing, threading
import flwr as fl
import numpy as np
multiprocessing.set_start_method("spawn")
"""
SERVE = """
def serve():
    def save(round, arrays, config):
        np.savetxt("result.txt", arrays[0])
    strategy = fl.server.strategy.FedAvg(fraction_evaluate=0.0, evaluate_fn=save)
    fl.server.start_server(strategy=strategy)
"""
# The mean of the models is 1/3 everywhere only if the unseeded split gave each row to one client.
CONNECT = """
class Client(fl.client.NumPyClient):
    def __init__(self, rows):
        self.rows = rows
    def get_parameters(self, config):
        return [np.zeros(30)]
    def fit(self, parameters, config):
        return [np.bincount(self.rows, minlength=30) * 1.0], 1, {}

def connect(rows):
    fl.client.start_client(client=Client(rows))

parts = np.random.permutation(30).reshape(3, 10)
children = [CHILD(target=connect, args=[parts[index]]) for index in range(3)]
"""
START = "for child in children:\n    child.start()\n"
JOIN = "for child in children:\n    child.join()\n"
LAYOUTS = {
    "two scripts": {"server.py": f"{SERVE}serve()", "client.py": CONNECT + START + JOIN},
    "the server is a child": {
        "main.py": f"{SERVE}{CONNECT}children.insert(0, CHILD(target=serve))\n{START}{JOIN}"
    },
    "the server is the parent": {"main.py": f"{SERVE}{CONNECT}{START}serve()\n{JOIN}"},
}


def run_config(folder):
    return tomllib.loads((folder / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]


def plan(folder, files, child="threading.Thread"):
    write(folder, {name: HEAD + text.replace("CHILD", child) for name, text in files.items()})
    return plan_conversion(folder)


@pytest.mark.parametrize(
    ("layout", "child"),
    [
        ("two scripts", "threading.Thread"),
        ("the server is a child", "threading.Thread"),
        ("the server is a child", "multiprocessing.Process"),
        ("the server is the parent", "multiprocessing.Process"),
    ],
)
@pytest.mark.slow
def test_each_node_runs_one_child_of_the_same_split(tmp_path, layout, child):
    conversion = plan(tmp_path, LAYOUTS[layout], child)
    assert (dict(conversion.obstacles), conversion.num_nodes) == ({}, 3)
    conversion.apply()
    run_app_in_process(tmp_path, 3, "")
    np.testing.assert_allclose(np.loadtxt(tmp_path / "result.txt"), np.full(30, 1 / 3))


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_node_without_a_child_names_the_number_of_clients(tmp_path, layout):
    plan(tmp_path, LAYOUTS[layout]).apply()
    context = Context(1, 4, {"partition-id": 3}, RecordDict(), run_config(tmp_path))
    with pytest.raises(GossipError, match="simulate --nodes 3"):
        restarted(tmp_path, context)


@pytest.mark.slow
def test_nodes_in_processes_of_their_own_split_the_data_alike(tmp_path):
    plan(tmp_path, LAYOUTS["two scripts"]).apply()
    rows = np.zeros(30)
    for node in range(3):
        context = Context(1, node + 1, {"partition-id": node}, RecordDict(), run_config(tmp_path))
        rows += parameters_to_ndarrays(restarted(tmp_path, context).parameters)[0]
    assert rows.tolist() == [1] * 30


def test_a_second_client_of_one_node_is_an_error(tmp_path):
    # The first client trains only once the second one has called Flower.
    client = CONNECT.replace("        return [np.binc", "        rival()\n        return [np.binc")
    client += "def rival():\n    children[1].start()\n    children[1].join()\nconnect(parts[0])"
    conversion = plan(tmp_path, {"server.py": f"{SERVE}serve()", "client.py": client})
    assert any("can also start several clients" in note for note in conversion.warnings)
    conversion.apply()
    with pytest.raises(GossipError, match="a node runs only one client"):
        restarted(tmp_path, Context(1, 1, {}, RecordDict(), run_config(tmp_path)))


def test_clients_that_no_node_has_run_get_a_warning(tmp_path, caplog):
    plan(tmp_path, LAYOUTS["the server is a child"]).apply()
    run_app_in_process(tmp_path, 2, "")
    assert "The script starts 3 clients, but only 2 nodes ran one" in caplog.text


@pytest.mark.slow
def test_a_librarys_function_of_the_same_name_still_runs(tmp_path):
    other = """
import queue
done = queue.Queue()
helper = threading.Thread
helper(target=getattr(done, "put"), args=[1]).start()
done.get(timeout=60)
"""
    client = other + CONNECT.replace("connect", "put") + START
    plan(tmp_path, {"server.py": f"{SERVE}serve()", "client.py": client}).apply()
    context = Context(1, 1, {"partition-id": 0}, RecordDict(), run_config(tmp_path))
    assert parameters_to_ndarrays(restarted(tmp_path, context).parameters)[0].sum() == 10


def test_a_pool_of_clients_is_in_the_way(tmp_path):
    client = CONNECT.partition("children =")[0] + "multiprocessing.Pool().map(connect, parts)"
    conversion = plan(tmp_path, {"server.py": f"{SERVE}serve()", "client.py": client})
    ((advice, places),) = conversion.obstacles.items()
    assert "cannot divide among the nodes" in advice
    assert places[0].startswith("client.py:")


EXPERIMENTS = """
for part in parts[:2]:
    children = [CHILD(target=serve), CHILD(target=connect, args=[part])]
    children.append(CHILD(target=connect, args=[part + 0]))
    for child in children:
        child.start()
    for child in children:
        child.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 4])
def test_clients_of_several_runs_are_neither_mixed_nor_repeated(tmp_path, nodes):
    client = CONNECT.partition("children =")[0]
    plan(tmp_path, {"main.py": SERVE + client + EXPERIMENTS}).apply()
    # The helper asserts that the command succeeds, and shows its output otherwise.
    with pytest.raises(AssertionError, match=r"simulate: error: .*clients for more than one run"):
        run_app_in_process(tmp_path, nodes, "")


@pytest.mark.parametrize(
    ("start", "is_named"),
    [
        ("multiprocessing.Pool().apply(serve)", True),
        ("multiprocessing.Process(target=serve).start()", True),
        ("threading.Thread(target=serve).start()", False),
    ],
)
def test_a_server_in_another_process_is_named(tmp_path, start, is_named):
    client = CONNECT.partition("children =")[0] + "connect(parts[0])"
    conversion = plan(tmp_path, {"server.py": SERVE + start, "client.py": client})
    assert any("hands its server to a pool" in note for note in conversion.warnings) == is_named
