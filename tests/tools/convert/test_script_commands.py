"""``convert`` takes the scripts' commands from the project's own files, or asks for them."""

import re
import shlex
import tomllib

import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.convert.planning import plan_conversion
from support.script_projects import write
from support.simulated_apps import run_app_in_process

pytestmark = pytest.mark.usefixtures("small_copy")

SERVER = "import flwr as fl\nfl.server.start_server()\n"
CLIENT = "import os, sys, flwr as fl\nfl.client.start_client(client=None)\n"
OPTIONS = f"""{CLIENT}
p.add_argument("--id", "-i", type=int)
p.add_argument("--data", default="a.csv")
p.add_argument("--epochs", type=int, default=1)
p.add_argument("--server")
os.getenv("SITE")
"""
FROM_0 = "client.py --id {partition-id}"
FROM_1 = "client.py --id {partition-id+1}"
BY_FILE = "client.py --data a.csv ; client.py --data b.csv"


def plan(folder, files, *flags):
    write(folder, {"server.py": SERVER, "client.py": OPTIONS} | files)
    return plan_conversion(folder, *flags)


def config_of(conversion):
    assert not conversion.obstacles
    text = conversion.changes[conversion.folder / "pyproject.toml"][1]
    return tomllib.loads(text)["tool"]["flwr"]["app"]["config"]


def test_the_servers_command_may_state_the_number_of_nodes(tmp_path):
    server = f'{SERVER}p.add_argument("--n", default=9, help="Number of buildings (clients)")'
    assert plan(tmp_path, {"server.py": server}, "server.py --n 20", [FROM_0]).num_nodes == 20


def test_the_clients_of_one_round_are_not_the_number_of_nodes(tmp_path):
    server = f'{SERVER}p.add_argument("--k", default=3, help="Number of clients per round")'
    files = {"server.py": f"{server}\nNUM_CLIENTS = 9"}
    assert plan(tmp_path, files, None, [FROM_0]).num_nodes == 9


def test_a_strategy_that_waits_for_one_node_does_not_state_their_number(tmp_path):
    server = f"{SERVER}fl.server.strategy.FedAvg(min_fit_clients=1)"
    assert plan(tmp_path, {"server.py": server, "client.py": CLIENT}).num_nodes == 2


def test_the_server_that_is_named_like_the_client_comes_first(tmp_path):
    files = {"fl_server.py": SERVER, "attempt.py": SERVER, "fl_client.py": CLIENT}
    assert config_of(plan_conversion(write(tmp_path, files)))["server-command"] == "fl_server.py"


def test_a_document_may_have_a_space_after_a_backslash(tmp_path):
    lines = "".join(f"python client.py --id {i}\\ \n  --epochs 3\n" for i in (0, 1))
    conversion = plan(tmp_path, {"README.md": f"```\n{lines}```"})
    assert config_of(conversion)["client-command"] == f"{FROM_0} --epochs 3"


def test_an_option_may_have_a_list_as_its_default(tmp_path):
    server = f'{SERVER}p.add_argument("--layers", nargs="+", default=[8, 4], choices=[[1]])'
    conversion = plan(tmp_path, {"server.py": server, "run.sh": loop("for i in 0 1")})
    assert config_of(conversion)["server-command"] == "server.py"


def test_the_server_gets_the_arguments_that_go_with_the_clients(tmp_path):
    files = {
        "server.py": f'{SERVER}p.add_argument("--data")',
        "run.sh": loop("for i in 0 1").replace("server.py", "server.py --data b.csv"),
        "README.md": "python server.py --data c.csv",
    }
    assert config_of(plan(tmp_path, files))["server-command"] == "server.py --data b.csv"


def test_a_server_command_that_the_script_rejects_is_not_dropped_in_silence(tmp_path):
    files = {
        "server.py": f'{SERVER}p.add_argument("--rounds", default=9)',
        "run.sh": loop("for i in 0 1").replace("server.py", "server.py -r 3"),
    }
    conversion = plan(tmp_path, files)
    assert config_of(conversion)["server-command"] == "server.py"
    assert "does not seem to take the arguments in run.sh:1" in str(conversion.notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "prefix"),
    [("TOTAL = 2", ""), ("expandvars('data/${TOTAL}')", "TOTAL=2 "), ("env('TOTAL')", "TOTAL=2 ")],
)
def test_a_variable_of_the_shell_counts_only_if_the_code_may_read_it(tmp_path, code, prefix):
    files = {"client.py": OPTIONS + code, "run.sh": "export TOTAL=2\n" + loop("for i in 0 1")}
    assert config_of(plan(tmp_path, files))["client-command"] == prefix + FROM_0


BOTH = """
import sys, flwr as fl
{}
def serve():
    fl.server.start_server()
if {} == "server":
    serve()
else:
    fl.client.start_client(client=load(client_id))
"""


@pytest.mark.parametrize(
    ("inputs", "switch", "server", "client"),
    [
        ("client_id = int(sys.argv[2])", "sys.argv[1]", None, "client {partition-id}"),
        (
            'p.add_argument("--mode")\np.add_argument("--id", type=int)',
            "args.mode.lower()",
            "main.py --mode server",
            "--mode client --id {partition-id}",
        ),
    ],
)
def test_a_script_for_both_sides_gets_its_role(tmp_path, inputs, switch, server, client):
    write(tmp_path, {"main.py": BOTH.format(inputs, switch)})
    config = config_of(plan_conversion(tmp_path, None if server else "main.py server 0"))
    assert config["server-command"] == (server or "main.py server 0")
    assert config["client-command"] == f"main.py {client}"


def test_a_syntax_error_in_the_only_client_is_named(tmp_path):
    with pytest.raises(PlanError, match=r"client\.py:3"):
        plan(tmp_path, {"client.py": f"{CLIENT}if"})


def loop(head, arguments="--id $i"):
    return f"python server.py &\n{head}; do\n  python client.py {arguments} &\ndone\nwait\n"


@pytest.mark.parametrize(
    ("text", "command", "nodes"),
    [
        (loop("for i in 0 1 2"), FROM_0, 3),
        (loop("for i in `seq 4`", '-i "${i}"'), FROM_1, 4),
        (loop("N=${1:-5}\nfor i in $(seq 0 $((N - 1)))", "--id=$i > log$i 2>&1"), FROM_0, 5),
        (loop("N=3\nfor i in `seq 0 $(expr $N - 1)`"), FROM_0, 3),
        (loop("for i in {1..3}", "\\\n --id $(( i - 1 )) | tee log"), FROM_0, 3),
        (loop("N=3\nfor (( i = 1; i <= $N; i++ ))"), FROM_1, 3),
        (loop("for i in $(seq 1 $1)"), FROM_1, 2),
        (loop("for i in 3 7"), "client.py --id 3 ; client.py --id 7", 2),
        (loop("for i in 1 2", "--data d/$i.csv"), "client.py --data d/{partition-id+1}.csv", 2),
        (loop('F=(a "b")\nfor i in "${F[@]}"', "--data $i.csv"), BY_FILE, 2),
        (loop("F=(a b)\nfor i in ${!F[@]}", "--data ${F[$i]}.csv"), BY_FILE, 2),
        (loop("for i in *.csv", "--data $i"), BY_FILE, 2),
        (loop('D=$(cd "$(dirname "$0")" && pwd)\nfor i in a b', "--data $D/$i.csv"), BY_FILE, 2),
        (loop("for i in 0 1", "--id $i --server $1"), f"{FROM_0} --server 127.0.0.1:8080", 2),
        ("nohup python3 -u client.py --id 1 &\npoetry run python -m client --id 2", FROM_1, 2),
        ("uv run client.py --id 0 &\n$PYTHON ./client.py --id 1 &", FROM_0, 2),
        ("go() {\n local n=$1\n python client.py --id $n &\n}\ngo 1\ngo 2", FROM_1, 2),
        ('for i in 0 1; do xterm -e "python client.py --id $i; bash"; done', FROM_0, 2),
        ("for i in 0 1; do bash one.sh $i & done", FROM_0, 2),
        (
            "export API_KEY=x UNREAD=y\n"
            "for i in 0 1; do CUDA_VISIBLE_DEVICES=$i SITE=$i python client.py"
            " --id $i & done",
            f"SITE={{partition-id}} {FROM_0}",
            2,
        ),
        (
            "cat <<END\npython client.py --id 8 &\nEND\necho python client.py --id 9\n"
            + loop("# python client.py --id 7 &\nfor i in 0 1"),
            FROM_0,
            2,
        ),
    ],
)
def test_a_shell_script_gives_the_commands(tmp_path, text, command, nodes):
    files = {"run.sh": text, "a.csv": "", "b.csv": "", "one.sh": "python client.py --id $1"}
    conversion = plan(tmp_path, files)
    assert (config_of(conversion)["client-command"], conversion.num_nodes) == (command, nodes)
    assert re.search(r"as in run\.sh:\d", str(conversion.notes))


COMPOSE = """
services:
  one: {build: ., command: python client.py --id 0}
  server: {build: ., command: [python, server.py]}
  two: {build: ., command: python client.py --id 1}
"""


@pytest.mark.parametrize(
    ("name", "text", "command"),
    [
        ("README.md", "```sh\n$ python client.py --id 1\n```\n`python client.py --id 2`", FROM_1),
        ("USAGE.rst", "  python client.py --data=a.csv\n  python client.py --data=b.csv", BY_FILE),
        ("docs/a.md", "```\ncd clone\npython client.py -i 0\npython client.py -i 1\n```", FROM_0),
        ("Makefile", "PY = python\nall:\n\tfor i in 0 1; do $(PY) client.py -i $$i & done", FROM_0),
        (
            "go.bat",
            'for /L %%i in (1,1,2) do (\n start cmd /k "python client.py -i %%i"\n)',
            FROM_1,
        ),
        ("docker-compose.yml", COMPOSE, FROM_0),
    ],
)
def test_other_files_give_the_commands(tmp_path, name, text, command):
    conversion = plan(tmp_path, {name: text})
    assert (config_of(conversion)["client-command"], conversion.num_nodes) == (command, 2)
    assert f"as in {name}:" in str(conversion.notes)


def lines(*arguments):
    return "".join(f"    python client.py {one}\n" for one in arguments)


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ({}, "may depend on --id, SITE, --data"),
        (
            {"README.md": lines("--id 0 --data b.csv")},
            "client.py --id 0 --data b.csv  # README.md:1",
        ),
        ({"README.md": lines("--id <ID> --data <FILE>")}, "client.py --id ID --data DATA"),
        ({"README.md": lines("--part 0", "--part 1")}, "does not show the commands"),
        ({"README.md": lines("--epochs 2", "--epochs 3")}, "may be alternatives"),
        ({"README.md": lines("-i 0", "-i 1", "-i 9")}, "may leave out some"),
        ({"README.md": lines("--data mnist", "--data cifar")}, "may be alternatives"),
        ({"README.md": lines("-i 0", "-i 1", "-i 0 --epochs 5")}, "may be alternatives"),
        ({"README.md": lines("-i 1", "-i 2"), "a.sh": loop("for i in 0 1")}, "different ways"),
        ({"a.sh": loop("for i in 0 1") + loop("for i in a b", "--data $i")}, "different ways"),
        ({"a.sh": loop("for i in 0 1", "--id $i --data $1")}, "the value of --data"),
        ({"a.sh": loop("for i in 0 1", "--id $i --data /home/me/$i")}, "the value of --data"),
        ({"a.sh": loop("for ((i=0;i<6;i+=2))")}, "the values of --id"),
        ({"a.sh": loop("for i in 0 1 0 1")}, "some clients twice"),
        (
            {"a.sh": "for d in a b; do (cd $d; python ../client.py) & done"}
            | {"client.py": CLIENT, "a/x": "", "b/x": ""},
            "a client's folder",
        ),
        (
            {"a.sh": loop("for i in a b", "< $i"), "client.py": CLIENT + "sys.stdin.read()"},
            "standard input",
        ),
        (
            {"a.sh": loop("for i in 1 2", "<<< $i"), "client.py": CLIENT + "cid = input()"},
            "does not show the values of cid",
        ),
        ({"a.sh": loop("for i in 0 1", "--id 0")}, "the same --id"),
        (
            {"a.sh": loop("for i in 0 1").replace("do\n", "do [ -f $i ] || continue\n")},
            "conditions",
        ),
        ({"compose.yml": COMPOSE.replace("two: {", "two: {volumes: [b], ")}, "mounted files"),
        (
            {
                "README.md": lines("--data a.csv", "--data b.csv"),
                "server.py": SERVER + "FedAvg(min_fit_clients=3)",
            },
            "has 2 clients, but min_fit_clients in server.py:3 is 3",
        ),
    ],
)
def test_sources_that_leave_doubt_lead_to_a_question(tmp_path, files, says):
    (question,) = plan(tmp_path, files).obstacles
    assert says in question
    assert "--client" in question


@pytest.mark.parametrize(
    "code",
    [
        "p.add_argument('--client-num', type=int); p.add_argument('--shard', type=int)",
        "p.add_argument('--id'); p.add_argument('--region', default='north')",
        "p.add_argument('--id'); os.environ.get('TABLE', 'a.csv')",
        "p.add_argument('--id'); p.add_argument('--seed'); print(args.id)",
        "p.add_argument('--id'); table = input('Which file?')",
        "p.add_argument('--id'); parse(sys.argv[1:])",
        "p.add_argument('--cid', default=1)",
        "hospital = sys.argv[1]",
        "table = dict(os.environ)['TABLE']",
        "p.add_argument('--north', action='store_true')",
        "p.add_argument('--site', default='north')",
        "p.add_argument('--partition', choices=['iid', 'skewed'])",
        "p.add_argument('--config', default='a.yaml')",
        "import click\n@click.option('--id')\n@click.option('--folder')\ndef main(id, folder): ...",
        "import typer\ndef main(cid: int = 0, table: str = 'a'): ...\ntyper.run(main)",
        "import hydra\n@hydra.main()\ndef main(cfg): load(cfg.client_id, cfg.data.file)",
    ],
)
def test_nothing_is_inferred_if_another_input_may_select_data(tmp_path, code):
    (question,) = plan(tmp_path, {"client.py": CLIENT + code}).obstacles
    assert '--client "' in question


def test_a_count_is_not_taken_for_the_index(tmp_path):
    code = "p.add_argument('--sitenumber', default=4, help='how many sites there are')\n"
    conversion = plan(tmp_path, {"client.py": f"{CLIENT}{code}p.add_argument('--shard')"})
    assert config_of(conversion)["client-command"] == "client.py --shard {partition-id}"
    assert conversion.num_nodes == 4
    assert "This is inferred" in str(conversion.notes)


def test_a_document_may_show_only_the_first_clients(tmp_path):
    files = {"client.py": f"{OPTIONS}NUM_CLIENTS = 10", "README.md": lines("-i 0", "-i 1")}
    assert plan(tmp_path, files).num_nodes == 10


def test_a_shell_script_for_each_client(tmp_path):
    files = {f"site{number}.sh": lines(f"--id {number}") for number in (1, 2, 3)}
    conversion = plan(tmp_path, files | {"client.py": CLIENT + "p.add_argument('--id')"})
    assert (config_of(conversion)["client-command"], conversion.num_nodes) == (FROM_1, 3)


def test_one_example_is_not_given_to_all_nodes(tmp_path):
    client = CLIENT + "p.add_argument('--id'); p.add_argument('--epochs')"
    conversion = plan(tmp_path, {"client.py": client, "README.md": lines("--id 0 --epochs 3")})
    assert config_of(conversion)["client-command"] == f"{FROM_0} --epochs 3"


@pytest.mark.parametrize(
    ("code", "command"),
    [
        ("p.add_argument('--farm', choices=['a', 'b'])", "client.py --farm a ; client.py --farm b"),
        ("p.add_argument('--id'); p.add_argument('--data')", FROM_0),
    ],
)
def test_the_first_candidate_of_a_question_can_be_pasted(tmp_path, code, command):
    (question,) = plan(tmp_path, {"client.py": CLIENT + code}).obstacles
    flags = shlex.split(question.splitlines()[1], comments=True)
    assert config_of(plan_conversion(tmp_path, None, flags[1::2]))["client-command"] == command


def test_a_candidate_counts_as_the_choices_of_the_index_do(tmp_path):
    client = OPTIONS.replace("type=int)", "type=int, choices=range(1, N + 1))") + "N = 3"
    (question,) = plan(tmp_path, {"client.py": client}).obstacles
    assert FROM_1 in question and FROM_0 not in question


def test_a_question_offers_both_ways_to_count_if_nothing_decides(tmp_path):
    (question,) = plan(tmp_path, {"README.md": lines("--id 1")}).obstacles
    assert f'"{FROM_0}"  # if --id selects it, and counts from 0' in question
    assert f'"{FROM_1}"  # if --id selects it, and counts from 1' in question


def test_an_example_keeps_the_other_blanks_of_a_shell_script(tmp_path):
    (question,) = plan(tmp_path, {"one.sh": "python client.py --id $1 --data $2"}).obstacles
    assert f'--client "{FROM_0} --data DATA"' in question


def test_a_question_offers_the_scripts_that_a_document_leaves_out(tmp_path):
    files = dict.fromkeys(["odd.py", "even.py", "north.py", "south.py", "west.py"], CLIENT)
    files["server.py"] = SERVER + "FedAvg(min_fit_clients=3)"
    files["README.md"] = "python odd.py\npython even.py"
    (question,) = plan_conversion(write(tmp_path, files)).obstacles
    assert '--client "north.py" --client "south.py" --client "west.py"' in question


def test_a_range_of_python_that_only_older_tools_took_is_raised(tmp_path):
    project = '[project]\nname = "a"\nversion = "1"\nrequires-python = ">=3.8.*"'
    conversion = plan(tmp_path, {"client.py": CLIENT, "pyproject.toml": project})
    assert 'requires-python = ">=3.11"' in conversion.text("pyproject.toml")


def test_a_given_command_is_kept_and_its_nodes_are_counted(tmp_path):
    files = {"a.sh": loop("for i in 0 1 2", "--id $i --data $1")}
    conversion = plan(tmp_path, files, None, ["python3 -m client --id {partition-id}"])
    assert (config_of(conversion)["client-command"], conversion.num_nodes) == (FROM_0, 3)
    same = plan_conversion(tmp_path, None, ["python client.py"])
    assert "All nodes run the same command, `client.py`." in same.notes


def test_the_server_and_the_directory_come_from_the_shell_script(tmp_path):
    server = SERVER + "p.add_argument('--rounds', required=True)"
    text = loop("for i in 0 1").replace("server.py", "server.py --rounds 7")
    files = {"fl/server.py": server, "fl/client.py": OPTIONS}
    write(tmp_path, files | {"tools/go.sh": text.replace("python ", "python fl/")})
    config = config_of(plan_conversion(tmp_path))
    assert (config["server-command"], config["working-dir"]) == ("fl/server.py --rounds 7", ".")


def test_one_script_may_start_both(tmp_path):
    main = SERVER + CLIENT + "p.add_argument('role'); p.add_argument('--id')"
    text = "python go.py server &\nfor i in 0 1; do python go.py client --id $i & done"
    config = config_of(plan_conversion(write(tmp_path, {"go.py": main, "go.sh": text})))
    assert config["server-command"] == "go.py server"
    assert config["client-command"] == "go.py client --id {partition-id}"


def scripts(folder, names):
    return write(folder, {name: SERVER if "server" in name else CLIENT for name in names.split()})


def test_one_flag_answers_which_server_and_which_clients(tmp_path):
    scripts(tmp_path, "a/server.py a/client.py b/server.py b/client.py c/d/server.py")
    write(tmp_path, {"c/d/client.py": OPTIONS})
    servers, clients = plan_conversion(tmp_path).obstacles
    assert servers.endswith("Less likely: c/d/server.py.")
    assert clients.startswith("For this server, give only --client")
    assert f'--client "c/d/{FROM_0}"' in clients
    config = config_of(plan_conversion(tmp_path, None, [f"c/d/{FROM_0}"]))
    assert config["server-command"] == "c/d/server.py"


def test_the_clients_of_two_copies_are_not_mixed(tmp_path):
    copy = "{0}/server.py {0}/site1/client.py {0}/site2/client.py"
    scripts(tmp_path, f"server.py {copy.format('lab')} {copy.format('lab2')}")
    (question,) = plan_conversion(tmp_path).obstacles
    offered = "--server lab/server.py\n  --server lab2/server.py\nLess likely: server.py."
    assert question.endswith(offered)
    config = config_of(plan_conversion(tmp_path, "lab2/server.py"))
    assert config["client-command"] == "lab2/site1/client.py ; lab2/site2/client.py"
    assert "belong to other servers" in str(plan_conversion(tmp_path, "server.py").obstacles)
    named = plan_conversion(tmp_path, None, ["lab2/site1/client.py", "lab2/site2/client.py"])
    assert config_of(named)["server-command"] == "lab2/server.py"


@pytest.mark.parametrize(
    "names",
    [
        "v1/client.py v2/client.py",
        "client_v1.py client_v2.py",
        "client.py client1.py client2.py",
        "north/client.py south/client.py",
        "a1/site1/client.py a1/site2/client.py a2/site1/client.py a2/site2/client.py",
    ],
)
def test_scripts_that_may_be_versions_are_not_taken_for_sites(tmp_path, names):
    (question,) = plan_conversion(scripts(tmp_path, f"server.py {names}")).obstacles
    assert all(f'--client "{name}"' in question for name in names.split())


def test_a_document_that_shows_some_of_the_scripts_loses_no_site(tmp_path):
    scripts(tmp_path, "server.py client1.py client2.py client3.py")
    write(tmp_path, {"README.md": "python client1.py\npython client2.py\nand so on"})
    (question,) = plan_conversion(tmp_path).obstacles
    assert question.startswith("README.md:1 does not start client3.py.")
    assert '--client "client1.py" --client "client2.py"  # as in README.md:1' in question
    assert '--client "client1.py" --client "client2.py" --client "client3.py"' in question
    write(tmp_path, {"README.md": "For example:\npython client1.py"})
    assert plan_conversion(tmp_path).num_nodes == 3


def test_the_server_of_a_shell_script_goes_before_that_of_a_document(tmp_path):
    files = {
        "large.py": SERVER,
        "run.sh": loop("for i in 0 1 2").replace("server.py", "large.py"),
        "README.md": "Run `python server.py` and `python client.py`.",
    }
    conversion = plan(tmp_path, files)
    config = config_of(conversion)
    assert (config["server-command"], config["client-command"]) == ("large.py", FROM_0)
    assert conversion.num_nodes == 3


@pytest.mark.parametrize(
    "text",
    [
        "for i in $(seq 4000); do for j in $(seq 4000); do done; done",
        "f() { f; f; f; }; f; bash a.sh",
        "x=aa\n" + "x=$x$x\n" * 80,
        "$(" * 5000,
        "if ( { case x in \" ' ` ${ for done ) fi \\",
    ],
    ids=["loops", "recursion", "long values", "nesting", "no shell"],
)
def test_a_shell_script_that_cannot_be_followed_says_nothing(tmp_path, text):
    conversion = plan(tmp_path, {"client.py": CLIENT, "a.sh": f"# client.py\n{text}"})
    assert config_of(conversion)["client-command"] == "client.py"


@pytest.mark.slow
def test_each_node_trains_on_the_data_that_the_shell_script_gives_it(tmp_path):
    client = """
import argparse, flwr as fl, numpy as np
parser = argparse.ArgumentParser()
parser.add_argument("--id")
parser.add_argument("--value", type=int, default=0)
value = parser.parse_args().value
class Client(fl.client.NumPyClient):
    def get_parameters(self, config): return [np.zeros(1)]
    def fit(self, parameters, config): return [np.full(1, float(value))], 1, {}
    def evaluate(self, parameters, config): return float(parameters[0][0]), 1, {}
fl.client.start_client(server_address="", client=Client().to_client())
"""
    server = "import flwr as fl\nprint('mean', fl.server.start_server().losses_distributed)"
    text = loop("for i in 1 2 3", "--id $i --value $((i * i * 3))")
    conversion = plan(tmp_path, {"server.py": server, "client.py": client, "go.sh": text})
    conversion.apply()
    assert plan_conversion(tmp_path).num_nodes == conversion.num_nodes == 3
    mean = re.search(r"mean \[\(1, ([\d.]+)", run_app_in_process(tmp_path, 3, ""))
    assert float(mean[1]) == pytest.approx((3 + 12 + 27) / 3)


def test_the_only_input_is_the_index_if_it_numbers_a_file_that_is_read(tmp_path):
    client = "import sys, flwr\nrows = open(f'site_{int(sys.argv[1])}.csv')\n"
    conversion = plan(tmp_path, {"client.py": client + "flwr.client.start_client(client=rows)"})
    assert not conversion.obstacles
    assert "client.py {partition-id}" in conversion.changes[tmp_path / "pyproject.toml"][1]


MODES = """import argparse, click, flwr as fl
def work(): fl.client.start_client(client=None)
def lead(): fl.START()
"""
SUBPARSERS = """parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=1)
modes = parser.add_subparsers(dest="mode", required=True)
one = modes.add_parser("worker")
one.add_argument("--site", type=int, required=True)
two = modes.add_parser("hub")
two.add_argument("--sites", type=int, default=4)
"""
BY_MODE = 'if args.mode == "worker": work()\nelse: lead()'
SWITCHES = {
    "if": SUBPARSERS + BY_MODE,
    "match": f'{SUBPARSERS}match args.mode:\n case "worker": work()\n case _: lead()',
    "defaults": f"{SUBPARSERS}one.set_defaults(run=work)\ntwo.set_defaults(run=lead)",
    "choices": f"""p.add_argument("mode", choices=["hub", "worker"])
p.add_argument("--site", type=int)
p.add_argument("--sites", type=int)
{BY_MODE}""",
    "click": """@cli.command()
@click.option("--site", type=int, required=True)
def worker(site): work()
@cli.command("hub")
@click.option("--sites", default=4)
def other(sites): lead()""",
    "typer": """import typer
@app.command()
def worker(site: int = typer.Option(...)): work()
@app.command()
def hub(sites: int = 4): lead()""",
}


@pytest.mark.parametrize("switch", SWITCHES)
@pytest.mark.parametrize("start", ["simulation.start_simulation", "server.start_server"])
@pytest.mark.parametrize("shows_hub", [True, False])
def test_each_role_gets_its_own_subcommand(tmp_path, switch, start, shows_hub):
    readme = "python main.py worker --site 0\n" + shows_hub * "python main.py hub --sites 6\n"
    files = {"main.py": MODES.replace("START", start) + SWITCHES[switch], "README.md": readme}
    config = config_of(plan_conversion(write(tmp_path, files)))
    assert config["server-command"] == "main.py hub" + shows_hub * " --sites 6"
    client = "main.py worker --site {partition-id}" if "server" in start else ""
    assert config.get("client-command", "") == client


def test_an_option_stays_before_its_subcommand(tmp_path):
    command = "main.py --epochs 3 hub --sites 6"
    script = MODES.replace("START", "simulation.start_simulation") + SWITCHES["if"]
    write(tmp_path, {"main.py": script, "README.md": f"python {command}"})
    assert config_of(plan_conversion(tmp_path))["server-command"] == command


def test_the_obstacle_of_a_median_names_the_mixer(tmp_path):
    server = SERVER.replace("()", "(strategy=fl.server.strategy.FedMedian())")
    (obstacle,) = plan(tmp_path, {"server.py": server, "client.py": CLIENT}).obstacles
    assert "Gossip(mixer=" in obstacle


def test_the_server_is_asked_for_if_only_the_clients_mode_is_known(tmp_path):
    script = MODES.replace("START", "server.start_server") + f'p.add_argument("mode")\n{BY_MODE}'
    write(tmp_path, {"main.py": script, "README.md": "python main.py worker"})
    (question,) = plan_conversion(tmp_path).obstacles
    assert '--server "main.py MODE"' in question and "worker" not in question


@pytest.mark.parametrize(
    ("shown", "flags"),
    [
        (["-m fl.server", "-m fl.server --rounds 2"], ()),
        (["fl/server.py"], ("fl/server.py --rounds 2",)),
        ([], ("python -m fl.server",)),
        (["fl/server.py", "fl/client.py --id 0"], (None, [f"fl/{FROM_0}"])),
    ],
)
def test_other_arguments_do_not_change_the_directory(tmp_path, shown, flags):
    server = "import flwr\nflwr.simulation.start_simulation()\np.add_argument('--rounds')"
    files = (
        {"fl/server.py": SERVER, "fl/client.py": OPTIONS} if flags[1:] else {"fl/server.py": server}
    )
    files["README.md"] = "".join(f"```sh\npython {command}\n```\n" for command in shown)
    assert config_of(plan_conversion(write(tmp_path, files), *flags))["working-dir"] == "."
