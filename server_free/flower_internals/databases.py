"""Detects whether a SuperLink's database was migrated by a later Flower than the installed one.

``flwr run`` would then fail, so the command line warns about it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from importlib.resources import files
from pathlib import Path


def is_from_later_flower(database: Path) -> bool:
    """Return True if the database has a revision for which this Flower has no migration."""
    migrations = [*Path(str(files("flwr"))).glob("supercore/state/alembic/versions/*.py")]
    read_only = f"{database.absolute().as_uri()}?mode=ro"
    with suppress(sqlite3.Error), closing(sqlite3.connect(read_only, uri=True)) as connection:
        source = "".join(file.read_text("utf-8") for file in migrations)
        rows = connection.execute("SELECT version_num FROM alembic_version")
        return bool(source) and any(str(revision) not in source for (revision,) in rows)
    return False
