"""The warnings about a Flower that is older than the project, or than the user's database."""

import sqlite3
from contextlib import closing

import pytest
from flwr.supercore.state.alembic.utils import run_migrations
from sqlalchemy import create_engine

from flwr_gossip.tools.cli import flower_warnings as module
from flwr_gossip.tools.cli.flower_warnings import flower_warnings


@pytest.fixture(autouse=True)
def database(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    (tmp_path / "local-superlink").mkdir()
    return tmp_path / "local-superlink" / "state.db"


@pytest.mark.parametrize(
    ("installed", "pyproject", "is_warned"),
    [
        ("1.42.0", 'project.dependencies = ["flwr[simulation]>=1.45"]', True),
        ("1.42.0", 'project.dependencies = ["numpy", "Flwr==1.45.*"]', True),
        ("1.42.0", 'project.dependencies = ["flwr>1.42"]', True),
        ("1.42.0", 'tool.poetry.dependencies.flwr = { version = "^1.45" }', True),
        ("1.42.0", 'project.dependencies = ["flwr>=1.38,<1.40"]', False),
        ("1.42.0", 'project.dependencies = ["flwr==1.40"]', False),
        ("1.42.0", "project.dependencies = [\"flwr>=1.45; python_version<'3'\"]", False),
        ("1.43.0.dev20261026", 'project.dependencies = ["flwr>=1.43"]', False),
        ("of unknown version", 'project.dependencies = ["flwr>=1.45"]', False),
        ("1.42.0", "project.dependencies = 3", False),
        ("1.42.0", "[", False),
    ],
)
def test_only_a_flower_that_is_too_old_is_named(monkeypatch, installed, pyproject, is_warned):
    monkeypatch.setattr(module, "flower_version", lambda: installed)
    assert [installed in text for text in flower_warnings(pyproject)] == [True] * is_warned


@pytest.mark.slow
def test_only_a_database_of_a_later_flower_is_named(database):
    assert flower_warnings("") == [] and not database.exists()
    engine = create_engine(f"sqlite:///{database}")
    run_migrations(engine)
    engine.dispose()
    assert flower_warnings("") == []
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("UPDATE alembic_version SET version_num = 'ffffffffffff'")
    assert str(database) in flower_warnings("")[0]
    database.write_text("damaged")
    assert flower_warnings("") == []
