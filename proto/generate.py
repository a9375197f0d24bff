"""Regenerate the gRPC modules ``server_free/peers/peer_pb2*`` after a change of peer.proto.

Run ``python proto/generate.py``. The version of the generator is pinned: the output of a newer one
needs a newer protobuf than the oldest supported Flower allows. If the generator is not installed,
the script installs it into a temporary environment. That needs Python 3.13 or older.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
import venv
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

GENERATOR = ("grpcio-tools", "1.70.0")
SOURCE = "flwr_gossip/server_free/peers/peer.proto"
PROTO = Path(__file__).resolve().parent
TARGET = PROTO.parent / "server_free" / "peers"
INSTALL_TIMEOUT_S = 120
GENERATE_TIMEOUT_S = 60

# Removed from the output: with protobuf 6.30 and 6.31 this check prints a warning at every import.
# pyproject.toml already requires a version of protobuf that works.
VERSION_CHECK = re.compile(r"(?s)_runtime_version\.ValidateProtobuf.*?\n\)\n")
# Removed too: a class of static methods for each service, which nothing calls.
EXPERIMENTAL_CLASS = re.compile(
    r"\n\n # This class is part of an EXPERIMENTAL API\.\nclass .*\n(?:\n*    .*\n)+"
)


def find_generator(folder: Path) -> Path:
    """Return a Python with the generator: this one, or else a new environment in ``folder``."""
    name, wanted = GENERATOR
    try:
        if version(name) == wanted:
            return Path(sys.executable)
    except PackageNotFoundError:
        pass
    venv.create(folder, with_pip=True)
    python = folder / "bin" / "python"
    install = [
        python,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--only-binary=:all:",
        f"{name}=={wanted}",
    ]
    subprocess.run(install, check=True, capture_output=True, timeout=INSTALL_TIMEOUT_S)
    return python


def generate(target: Path) -> list[Path]:
    """Write the stubs into the folder ``target`` and return their paths."""
    with tempfile.TemporaryDirectory() as folder:
        python, out = find_generator(Path(folder) / "venv"), Path(folder) / "out"
        out.mkdir()
        outputs = [f"--{kind}_out={out}" for kind in ("python", "pyi", "grpc_python")]
        command = [python, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}", *outputs, SOURCE]
        subprocess.run(command, check=True, timeout=GENERATE_TIMEOUT_S)
        made = sorted((out / SOURCE).parent.iterdir())
        for path in made:
            text = VERSION_CHECK.sub("", path.read_text())
            path.write_text(EXPERIMENTAL_CLASS.sub("", text))
        return [Path(shutil.copy(path, target / path.name)) for path in made]


if __name__ == "__main__":
    for path in generate(TARGET):
        print(path.relative_to(PROTO.parent))
