"""``convert`` takes the scripts' commands from its flags or asks, and sends only their modules."""

import io
import shlex
import tomllib
import zipfile

import pytest
from flwr.cli.build import build_fab_from_disk
from typer.testing import CliRunner

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.convert.planning import plan_conversion
from support.script_projects import write
from support.simulated_apps import run_app_in_process

pytestmark = [
    pytest.mark.filterwarnings("ignore:GitWildMatchPattern"),  # from Flower's builder
    pytest.mark.usefixtures("small_copy"),
]

SERVER = "import os, sys, flwr as fl\nfl.server.start_server()\n"
CLIENT = "import os, sys, flwr as fl\nfl.client.start_client(client=None)\n"
WITH_ID = f"{CLIENT}p.add_argument('-i', '--id')"
FROM_0 = "client.py --id {partition-id}"


def plan(folder, files, *flags):
    return plan_conversion(
        write(folder, {"server.py": SERVER, "client.py": CLIENT} | files), *flags
    )


def app_of(conversion):
    assert not conversion.obstacles
    return tomllib.loads(conversion.text("pyproject.toml"))["tool"]["flwr"]["app"]


def convert(*words):
    return CliRunner().invoke(app, ["convert", *map(str, words)])


def offered(done):
    """Return the arguments of each line that answers a question."""
    assert done.exit_code == 1, done.output
    lines = [line for line in done.output.splitlines() if line.startswith("    flwr-gossip")]
    return [shlex.split(line)[2:] for line in lines]


def bundle_of(folder):
    with zipfile.ZipFile(io.BytesIO(build_fab_from_disk(folder))) as bundle:
        return {name: bundle.read(name).decode() for name in bundle.namelist()}


@pytest.mark.parametrize(
    "code", ["", "os.environ['A'] = '3'", "os.getenv('CUDA_HOME')", "input('Press Enter')"]
)
def test_the_only_scripts_are_taken_if_the_client_reads_nothing(tmp_path, code):
    conversion = plan(tmp_path, {"client.py": CLIENT + code})
    config = app_of(conversion)["config"]
    assert (config["server-command"], config["client-command"]) == ("server.py", "client.py")
    assert "They train on the same data" in str(conversion.warnings)


@pytest.mark.parametrize(
    ("code", "command"),
    [
        ("p.add_argument('-i', '--id'); p.add_argument('--lr')", f"python {FROM_0}"),
        ("p.add_argument('--csv', required=True)", "python client.py --csv VALUE"),
        ("p.add_argument('--csv')", "python client.py ARGUMENTS"),
        ("cid = int(sys.argv[1])", "python client.py {partition-id}"),
        ("port = sys.argv[1]", "python client.py VALUE"),
        ("os.environ.get('CLIENT_ID')", "CLIENT_ID={partition-id} python client.py"),
        ("site = input()", "python client.py <<< {partition-id}"),
        ("table = dict(os.environ)['TABLE']", "python client.py ARGUMENTS"),
        ("sys.stdin.read()", "python client.py ARGUMENTS"),
        ("import typer\ntyper.run(main)", "python client.py ARGUMENTS"),
        ("import hydra\n@hydra.main()\ndef main(cfg): ...", "python client.py ARGUMENTS"),
        ("import options", "python client.py ARGUMENTS"),
    ],
)
def test_a_client_that_reads_something_is_asked_for(tmp_path, code, command):
    files = {"client.py": CLIENT + code, "options.py": "from sys import argv\nprint(argv[2])"}
    (answer,) = plan(tmp_path, files).answers
    assert answer.clients == [command]


def test_the_printed_line_is_complete_and_converts(tmp_path):
    run = "python server.py &\nfor i in 0 1; do python client.py --id $i --tag MARKER & done"
    folder = write(tmp_path / "my study", {"server.py": SERVER, "client.py": WITH_ID, "a.sh": run})
    done = convert(folder, "--apply", "--strategy", "gossip", "--server", "server.py --tag 'a b'")
    assert "a.sh:2: for i in 0 1; do python client.py --id $i --tag MARKER" in done.output
    (words,) = offered(done)
    assert words == [
        *(str(folder), "--server", "server.py --tag 'a b'", "--client", f"python {FROM_0}"),
        *("--strategy", "gossip", "--apply"),
    ]
    done = convert(*words)
    assert "Every site gets the commands in pyproject.toml" in done.output
    assert f"simulate '{folder}' --nodes N\n" in done.output
    assert f'client-command = "{FROM_0}"' in (folder / "pyproject.toml").read_text()
    assert "MARKER" not in str(bundle_of(folder))


def test_a_name_alone_does_not_give_all_nodes_the_same_arguments(tmp_path):
    assert plan(tmp_path, {"client.py": WITH_ID}, None, ["client.py"]).answers
    same = plan_conversion(tmp_path, None, ["python3 -m client"])
    assert app_of(same)["config"]["client-command"] == "client.py"


def test_a_blank_has_to_be_filled_in(tmp_path):
    (obstacle,) = plan(tmp_path, {}, None, ["client.py --csv VALUE"]).obstacles
    assert "still has a blank" in obstacle


def test_each_server_is_offered_with_its_own_clients(tmp_path):
    names = ["a/server.py", "a/client.py", "b/server.py", "b/north.py", "b/south.py"]
    write(tmp_path, {name: SERVER if "server" in name else CLIENT for name in names})
    lines = offered(convert(tmp_path))
    assert [words[2::2] for words in lines] == [
        ["a/server.py", "a/client.py"],
        ["b/server.py", "b/north.py", "b/south.py"],
        ["b/server.py", "b/north.py"],
        ["b/server.py", "b/south.py"],
    ]
    write(tmp_path, {"b/run.sh": "python server.py"})
    assert "--nodes 2\n" in convert(*lines[1], "--apply").output


@pytest.mark.parametrize(
    ("run", "asks"),
    [("python server.py --rounds 7 &", True), ("python server.py > log &", False), ("", False)],
)
def test_a_server_keeps_its_defaults_unless_the_project_gives_it_arguments(tmp_path, run, asks):
    conversion = plan(tmp_path, {"server.py": f"{SERVER}p.add_argument('--rounds')", "a.sh": run})
    assert [answer.server for answer in conversion.answers] == ["python server.py ARGUMENTS"] * asks
    assert ("runs without arguments" in str(conversion.warnings)) != asks
    config = app_of(plan_conversion(tmp_path, "python server.py"))["config"]
    assert config["server-command"] == "server.py"


def test_one_script_for_both_sides_needs_both_commands(tmp_path):
    write(tmp_path, {"main.py": f"{SERVER}{CLIENT}p.add_argument('role')"})
    (answer,) = plan_conversion(tmp_path).answers
    assert (answer.server, answer.clients) == ("python main.py VALUE", ["python main.py VALUE"])
    config = app_of(plan_conversion(tmp_path, "main.py hub", ["main.py site"]))["config"]
    assert (config["server-command"], config["client-command"]) == ("main.py hub", "main.py site")


@pytest.mark.parametrize(
    ("given", "safe"),
    [
        ("server.py --wandb-key s3 --n 2", "server.py --wandb-key {env:WANDB_KEY} --n 2"),
        ("server.py --password='s3 s3'", "server.py --password={env:PASSWORD}"),
        ("server.py --db-pass s3", "server.py --db-pass {env:DB_PASS}"),
        ("server.py --fast wandbKey=s3", "server.py --fast wandbKey={env:WANDBKEY}"),
        ("server.py pg://me:s3@host/a", "server.py {env:URL}"),
        ("HF_TOKEN=s3 server.py", "HF_TOKEN={env:HF_TOKEN} server.py"),
        ("server.py +wandb.api_key=s3", "server.py +wandb.api_key={env:WANDB_API_KEY}"),
        ("server.py --db pg://me:s3@host/a", "server.py --db {env:URL}"),
    ],
)
def test_a_secret_in_a_command_is_not_written(tmp_path, given, safe):
    conversion = plan(tmp_path, {}, given)
    assert not conversion.changes
    assert [answer.server for answer in conversion.answers] == [safe]
    assert app_of(plan_conversion(tmp_path, safe))["config"]["server-command"] == safe


@pytest.mark.parametrize(
    "words", ["--ssl-key a.key", "--max-tokens 5", "--monkey 3", "--key --n 2"]
)
def test_other_arguments_are_no_secrets(tmp_path, words):
    assert not plan(tmp_path, {"a.key": ""}, f"server.py {words}").obstacles


def test_a_secret_comes_from_the_environment(tmp_path, monkeypatch):
    script = "import sys, flwr as fl\nsys.exit(print(sys.argv[1:]) or 3)\n"
    write(tmp_path, {"main.py": f"{script}fl.simulation.start_simulation()"})
    plan_conversion(tmp_path, "main.py --key {env:STUDY_KEY}").apply()
    with pytest.raises(AssertionError, match="STUDY_KEY is not set on this machine"):
        run_app_in_process(tmp_path, 2, "")
    monkeypatch.setenv("STUDY_KEY", "a 'b")
    with pytest.raises(AssertionError, match="STUDY_KEY}' exited with 3") as caught:
        run_app_in_process(tmp_path, 2, "")
    assert str(["--key", "a 'b"]) in str(caught.value)


def test_only_imported_modules_are_sent(tmp_path):
    client = f"{CLIENT}import nets.small\nsys.path[:0] = ['../shared']\nimport loader"
    needed = {
        "client.py": client,
        "nets/__init__.py": "from . import layers",
        "nets/layers.py": "",
        "nets/small.py": "def f():\n    import late",
        "late.py": "",
        "shared/loader.py": "",
    }
    unused = dict.fromkeys(["tools/export.py", "nets/unused.py", "shared/other.py", "notes.py"], "")
    plan(tmp_path, needed | unused).apply()
    ours = {"server.py", "serverless_app.py", "vendored-flwr-gossip/setup.py"}
    assert {name for name in bundle_of(tmp_path) if name.endswith(".py")} == {*needed, *ours}

    (tmp_path / "late.py").unlink()
    write(tmp_path, {"nets/small.py": "import notes"})
    plan_conversion(tmp_path).apply()
    assert "notes.py" in bundle_of(tmp_path)


def test_an_earlier_conversion_stays_but_its_secret_is_named(tmp_path):
    plan(tmp_path, {}).apply()
    file = tmp_path / "pyproject.toml"
    head, _, rest = file.read_text().partition("fab-include = [")
    text = f'{head}fab-include = ["/serverless_app.py", "**/*.py"]{rest.partition("]")[2]}'
    file.write_text(text.replace('"server.py"', '"server.py --wandb-key s3"'))
    again = plan_conversion(tmp_path)
    assert not again.changes
    assert "server-command seems to have a secret" in str(again.warnings)


SIMULATION = "import flwr\nflwr.simulation.start_simulation()\n"
READS = {"fl/main.py": f"{SIMULATION}open('./data/train.csv')"}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (READS | {"data/train.csv": ""}, "."),
        (READS | {"fl/data/train.csv": ""}, "fl"),
        (READS | {"README.md": "python fl/main.py"}, "."),
        (READS | {"README.md": "python -m fl.main"}, "."),
        (READS | {"fl/run.sh": "python3 main.py"}, "fl"),
        ({"fl/main.py": f"{SIMULATION}os.listdir('data')", "data/x": ""}, "."),
    ],
)
def test_the_working_directory_is_the_one_that_the_project_shows(tmp_path, files, expected):
    conversion = plan_conversion(write(tmp_path, files))
    assert app_of(conversion)["config"]["working-dir"] == expected
    assert "change working-dir" in str(conversion.notes)


@pytest.mark.parametrize(
    "files",
    [
        READS,
        READS | {"fl/__init__.py": ""},
        READS | {"data/train.csv": "", "fl/data/train.csv": ""},
        READS | {"data/train.csv": "", "README.md": "python main.py"},
        {"fl/main.py": f"{SIMULATION}open(HERE / 'data' / 'x')", "fl/data/x": ""},
        {"fl/main.py": f"{SIMULATION}print('docs', 3)", "docs/x": ""},
        {"a/server.py": SERVER, "b/client.py": CLIENT},
    ],
)
def test_convert_asks_for_a_working_directory_that_the_project_does_not_show(tmp_path, files):
    [question] = plan_conversion(write(tmp_path, files)).obstacles
    assert 'working-dir = "FOLDER"' in question


@pytest.mark.parametrize("answer", [".", "fl"])
def test_the_answer_on_the_working_directory_lasts_until_the_scripts_move(tmp_path, answer):
    project = f'[tool.flwr.app.config]\nworking-dir = "{answer}"\n'
    write(tmp_path, READS | {"pyproject.toml": project})

    conversion = plan_conversion(tmp_path)
    conversion.apply()

    assert "cannot start" not in str(conversion.warnings)
    assert "/fl/main.py" in app_of(conversion)["fab-include"] and "fl/main.py" in bundle_of(
        tmp_path
    )
    for again in (plan_conversion(tmp_path), plan_conversion(tmp_path, "python fl/main.py -v")):
        assert app_of(again)["config"]["working-dir"] == answer
    write(tmp_path, {"other/main.py": SIMULATION})
    assert "working-dir" in str(plan_conversion(tmp_path, "other/main.py").obstacles)


def test_a_syntax_error_in_the_only_client_is_named(tmp_path):
    with pytest.raises(PlanError, match=r"client\.py:3"):
        plan(tmp_path, {"client.py": f"{CLIENT}if"})


def test_a_range_of_python_that_only_older_tools_took_is_raised(tmp_path):
    project = '[project]\nname = "a"\nversion = "1"\nrequires-python = ">=3.8.*"'
    conversion = plan(tmp_path, {"pyproject.toml": project})
    assert 'requires-python = ">=3.11"' in conversion.text("pyproject.toml")


def test_the_obstacle_of_a_median_names_the_mixer(tmp_path):
    server = SERVER.replace("()", "(strategy=fl.server.strategy.FedMedian())")
    (obstacle,) = plan(tmp_path, {"server.py": server}).obstacles
    assert "Gossip(mixer=" in obstacle
