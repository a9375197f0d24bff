"""Name, version and requirements survive the ``[project]`` table that ``convert`` writes."""

import subprocess
import sys
import tomllib

import pytest

from flwr_gossip.tools.convert.packaging import dependency
from flwr_gossip.tools.convert.packaging.poetry import specifier
from flwr_gossip.tools.convert.packaging.project_table import with_project_table
from support.script_projects import write

LIST = "# ours\nnumpy>=1.26  # arrays\n\npandas[excel] \\\n  ==2.2.0\ntqdm; os_name == 'nt'\n"
LISTED = ["numpy>=1.26", "pandas[excel]  ==2.2.0", "tqdm; os_name == 'nt'"]
POETRY = """\
[tool.poetry]
name = "mean_lab"
version = "0.3.0"
extras = { plots = ["seaborn"] }
source = [{ name = "cpu", url = "https://example.org/cpu", priority = "explicit" }]
[tool.poetry.dependencies]
python = ">=3.9,<3.13"
flwr = { version = "^1.5", extras = ["simulation"] }
torch = { version = "2.2.1", source = "cpu" }
numpy = [{ version = "<2", python = "<3.12" }, { version = "^2", python = "^3.12" }]
tool = { git = "git@example.org:me/tool.git", tag = "v1", platform = "linux" }
seaborn = { version = "*", optional = true }
near = { path = "../near" }
either = "1.0 || 2.0"
"""


def carried(folder, files, near=()):
    """Return the new pyproject.toml and its notes, and check that a second run keeps it."""
    write(folder, files)
    text, notes, warnings = with_project_table(files.get("pyproject.toml", ""), folder, near)
    assert with_project_table(text, folder, near)[0] == text
    return tomllib.loads(text), " ".join(notes + warnings)


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_a_list_is_read_as_windows_saves_it(tmp_path, encoding, end):
    (tmp_path / "requirements.txt").write_bytes(LIST.replace("\n", end).encode(encoding))
    content, notes = carried(tmp_path, {})
    assert content["project"]["dependencies"] == LISTED
    assert "Not carried" not in notes


@pytest.mark.parametrize("name", ["requirements.txt", "setup.cfg", "setup.py"])
def test_a_file_in_utf_16_gets_advice_on_saving(tmp_path, name):
    (tmp_path / name).write_text(LIST, "utf-16")
    assert "Save it as UTF-8" in " ".join(carried(tmp_path, {})[1].split())


@pytest.mark.parametrize(
    ("line", "kept", "said"),
    [
        ("-r more/base.txt", ["scipy"], ""),
        ("--requirement=more/base.txt", ["scipy"], ""),
        ("-r gone.txt", [], "gone.txt cannot be read"),
        ("-e .", [], ""),
        ("-e git+https://example.org/a@v1#egg=a", ["a @ git+https://example.org/a@v1"], ""),
        ("a==1 --hash=sha256:12 \\\n --hash=sha256:34", ["a==1"], "the hashes"),
        ("six @ file:///tmp/build/80754af9/six_1644875935023/work", ["six"], "version of six"),
        ("mine @ file:///home/me/mine", [], "a path on this machine"),
        ("mine-1.0-py3-none-any.whl", [], "a path on this machine"),
        ("a @ https://me:secret@example.org/a.zip", [], "has a login"),
        ("numpy=1.24.3=py311_0", [], "numpy=1.24.3=py311_0"),
        ("argparse==1.4.0", [], "part of Python"),
        ("-c limits.txt", [], "-c limits.txt"),
        ("flwr>=1.5\nflwr[simulation]", ["flwr[simulation]>=1.5"], ""),
    ],
)
def test_each_line_is_kept_or_named(tmp_path, line, kept, said):
    files = {"requirements.txt": f"tqdm\n{line}", "more/base.txt": "scipy\n-r ../requirements.txt"}
    content, notes = carried(tmp_path, files)
    assert sorted(content["project"]["dependencies"]) == sorted(["tqdm", *kept])
    assert ("Not carried over" in notes) == bool(said)
    assert said in notes
    assert "secret" not in f"{content}{notes}"


def test_indexes_are_kept_without_their_logins(tmp_path):
    text = "-i https://me:secret@example.org/a\n-f https://example.org/b\nmine"
    content, notes = carried(tmp_path, {"requirements.txt": text})
    assert content["tool"]["uv"]["index"] == [
        {"url": "https://example.org/a", "default": True},
        {"url": "https://example.org/b", "format": "flat"},
    ]
    assert "the login for https://example.org/a" in notes


def test_each_script_has_the_nearest_list(tmp_path):
    files = {
        f"{place}requirements.txt": name
        for place, name in zip(("", "a/", "b/"), "xyz", strict=True)
    }
    content, _ = carried(tmp_path, files, near=[tmp_path / "a" / "inner", tmp_path / "c"])
    assert content["project"]["dependencies"] == ["y", "x"]


@pytest.mark.parametrize(
    ("files", "said"),
    [
        ({"environment.yml": ""}, "environment.yml may tell"),
        (
            {"pyproject.toml": "[project]\ndependencies = ['a']", "requirements.txt": "A\nb"},
            "Only requirements.txt lists b,",
        ),
        (
            {"setup.py": "r = ['a']\nr.append('b')\nsetup(install_requires=r)"},
            "install_requires (only running",
        ),
        ({"setup.py": "setup(name='a', version=ask_git())"}, "It is now 1.0.0"),
        (
            {"pyproject.toml": "[project]\ndynamic = ['dependencies']", "requirements.txt": "a"},
            "The dependencies are dynamic",
        ),
        ({"setup.py": "print 'old'"}, "cannot be parsed"),
        ({"setup.py": "setup(name='3d')"}, 'is now called "app-3d"'),
    ],
)
def test_a_note_says_what_is_missing(tmp_path, files, said):
    assert said in carried(tmp_path, files)[1]


@pytest.mark.parametrize(
    "files",
    [
        {"setup.py": "exit(1)\nsetup(name='heart', version='2.3', install_requires=['a'])"},
        {"setup.py": "A = []\nB = dict(name='heart', version='2.3')\n"
         "setuptools.setup(**B, install_requires=A + ['a'])"},
        {
            "setup.py": "from heart import __version__\n"
            "with open('other.txt') as f:\n    text = f.read()\n"
            "with open('needs.txt') as f:\n    needs = f.read().splitlines()\n"
            "setup(name='heart', version=__version__, install_requires=needs)"
        },
        {
            "setup.py": "setup()",
            "setup.cfg": "[metadata]\nname = heart\nversion = attr: heart.__version__\n"
            "[options]\ninstall_requires =\n  a  # why\n",
        },
        {"setup.cfg": "[metadata]\rname = heart # ours\rversion = '2.3'\r[options]\r"
         "install_requires = file: needs.txt"},
        {
            "pyproject.toml": "[project]\nname = 'heart'\ndynamic = ['version', 'dependencies']\n"
            "[tool.setuptools.dynamic]\nversion.attr = 'heart.__version__'\n"
            "dependencies.file = ['needs.txt']\n"
        },
    ],
)  # fmt: skip
def test_setuptools_is_read(tmp_path, files):
    shared = {"heart/__init__.py": "__version__ = '2.3'", "needs.txt": "a", "other.txt": "b"}
    content, notes = carried(tmp_path, shared | files)
    assert content["project"] == {"name": "heart", "version": "2.3", "dependencies": ["a"]}
    assert "Not carried" not in notes


@pytest.mark.slow
def test_setuptools_builds_the_same_package(tmp_path):
    setup = """from setuptools import setup
setup(name="heart", version="2.3", py_modules=["a"], description="A study", author="A team",
      url="https://example.org", python_requires=">=3.11", install_requires=["pandas>=2"],
      extras_require={"plots": ["seaborn"]}, entry_points={"console_scripts": ["go = a:go"]})
"""
    build = "import setuptools.build_meta as b; b.prepare_metadata_for_build_wheel('.')"
    write(tmp_path, {"setup.py": setup, "a.py": ""})
    (tmp_path / "pyproject.toml").write_text(with_project_table("", tmp_path)[0])
    subprocess.run([sys.executable, "-c", build], cwd=tmp_path, check=True, capture_output=True)
    info = tmp_path / "heart-2.3.dist-info"
    metadata = (info / "METADATA").read_text()
    for fact in ("A study", "A team", "example.org", ">=3.11", "pandas>=2", "seaborn; extra"):
        assert fact in metadata
    assert "go = a:go" in (info / "entry_points.txt").read_text()


@pytest.mark.parametrize(
    ("constraint", "standard"),
    [
        ("^1.2.3", ">=1.2.3,<2"),
        ("^0.2.3", ">=0.2.3,<0.3"),
        ("^0.0.3", ">=0.0.3,<0.0.4"),
        ("^0.0", ">=0.0,<0.1"),
        ("~1.2.3", ">=1.2.3,<1.3"),
        ("~1", ">=1,<2"),
        ("~=1.2", "~=1.2"),
        ("1.2.*", "==1.2.*"),
        ("2.1.0+cpu", "==2.1.0+cpu"),
        (">= 1.2 < 1.5, != 1.3", ">=1.2,<1.5,!=1.3"),
        ("*", ""),
    ],
)
def test_poetrys_constraints(constraint, standard):
    assert specifier(constraint) == standard


def test_poetry_is_read(tmp_path):
    content, notes = carried(tmp_path, {"pyproject.toml": POETRY})
    assert content["project"] == {
        "name": "mean-lab",
        "version": "0.3.0",
        "requires-python": ">=3.9,<3.13",
        "optional-dependencies": {"plots": ["seaborn"]},
        "dependencies": [
            "flwr[simulation]>=1.5,<2",
            "torch==2.2.1",
            "numpy<2 ; python_version < '3.12'",
            "numpy>=2,<3 ; python_version < '4' and python_version >= '3.12'",
            "tool @ git+ssh://git@example.org/me/tool.git@v1 ; sys_platform == 'linux'",
        ],
    }
    assert content["tool"]["uv"] == {
        "index": [{"name": "cpu", "url": "https://example.org/cpu", "explicit": True}],
        "sources": {"torch": {"index": "cpu"}},
    }
    assert 'near (a path on this machine); either ("1.0 || 2.0"' in notes


def test_a_list_in_place_of_poetrys_table_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"dependencies in .* must be a table"):
        with_project_table("[tool.poetry]\ndependencies = ['a']", tmp_path)


def test_poetrys_table_agrees_with_the_new_one(tmp_path, monkeypatch):
    """Poetry refuses a range of Python that is wider than the one in ``[project]``."""
    monkeypatch.setattr(dependency, "_setup_script", lambda: "")
    text, *_ = with_project_table(POETRY, tmp_path)
    content = tomllib.loads(dependency.with_dependency(text)["pyproject.toml"])
    own = content["tool"]["poetry"]["dependencies"]
    assert own["python"] == content["project"]["requires-python"] == ">=3.11,<3.13"
    assert own["flwr"]["version"] == "^1.5"
    assert "flwr-gossip" in own


def test_poetry_finds_its_package_under_a_shorter_name(tmp_path):
    name = "a_very_long_name_of_a_federated_study"
    files = {"pyproject.toml": POETRY.replace("mean_lab", name), f"{name}/__init__.py": ""}
    assert carried(tmp_path, files)[0]["tool"]["poetry"]["packages"] == [{"include": name}]
