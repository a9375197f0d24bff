"""Generates the systemd unit for ``--systemd``, which runs a command as this user, in this folder.

NVIDIA's driver loads its modules and creates its device files with the setuid program
``nvidia-modprobe``, which ``NoNewPrivileges`` blocks. So root runs it first. This follows that
program's manual and source, and has not been tried with a GPU.
"""

from __future__ import annotations

import getpass
import os
import re
import urllib.request
from collections.abc import Sequence
from pathlib import Path

from flwr_gossip.server_free.files import flower_home, write_atomic
from flwr_gossip.tools.cli.peer import find_program

_UNIT = """\
# Save this as /etc/systemd/system/{name}.service, and run:
#   systemctl enable --now {name}
{left_out}[Unit]
{gpu_unit}Description=flwr-gossip {command}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
User={user}
WorkingDirectory={cwd}
Environment={variables}
ExecStart={words}
{further}Restart=always
RestartSec=10
# The command ends its programs itself, in the right order.
KillMode=mixed
# An app that runs out of memory must not take the other programs with it.
OOMPolicy=continue
{gpu}NoNewPrivileges=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target"""

# nvidia-smi creates the file of each GPU, and nvidia-modprobe those of CUDA's unified memory.
_GPU = """\
# NoNewPrivileges keeps NVIDIA's driver from loading its modules and creating /dev/nvidia* on
# demand, so root does that first. Without the driver, both commands fail, which does no harm.
ExecStartPre=-+/usr/bin/env -i nvidia-smi -L
ExecStartPre=-+/usr/bin/env -i nvidia-modprobe -u -c0
# Root gets this unit's variables. Add no EnvironmentFile or LD_* path that others can write.
"""
_GPU_UNIT = """\
# With an NVIDIA GPU, also save these four lines as /etc/systemd/system/flwr-gossip-gpu.service.
# Otherwise NoNewPrivileges may hide the GPU after a reboot.
#   [Service]
#   Type=oneshot
#   ExecStart=-nvidia-smi -L
#   ExecStart=-nvidia-modprobe -u -c0
Wants=flwr-gossip-gpu.service
After=flwr-gossip-gpu.service
"""

_KEPT = re.compile(
    # GPUs
    r"(CUDA|CUDNN|CUBLAS|NVIDIA|NCCL|HIP|HSA|ROCM|ROCR|MIOPEN|GPU|ZE|ONEAPI|SYCL|TPU)_\w+"
    # libraries
    r"|(FLWR|LD|OMP|KMP|MKL|OPENBLAS|NUMEXPR|NUMBA|MALLOC|PYTORCH|TRITON|TF|XLA|JAX|KERAS)_\w+"
    r"|(PYTHON|TORCH|TOKENIZERS_|SSL_CERT_)\w+|(C|LIBRARY_)?PATH|VIRTUAL_ENV|CONDA_PREFIX"
    r"|\w+_CA_BUNDLE"
    # caches
    r"|(HF|TRANSFORMERS|TFDS)_\w+|\w+_(HOME|CACHE|CACHE_DIR)|(NLTK|SCIKIT_LEARN)_DATA"
    r"|MPLCONFIGDIR|TMPDIR",
    re.ASCII,
)
_SECRET = re.compile(
    r"^\w*(TOKEN(?!IZER)|SECRET|PASS|PWD|KEY|AUTH|CREDENTIAL|COOKIE|HEADER|TF_VAR_|JWT|_PAT=)"
    r"|^(HF|FLWR|TF|NVIDIA)_(?!VISIBLE)\w+=[\w.+=-]{20}"
    r"|:[^/]*@|://.*[@?]|(token|secret|password|key)(=|\W:)",
    re.IGNORECASE,
)
"""Finds a secret in NAME=VALUE: by the name, as a long word, in a URL, or in a list of settings."""
_UNMENTIONED = re.compile(
    r"_|HOME|HOSTNAME|USER|LOGNAME|MAIL|SHELL|SHLVL|(OLD)?PWD|TERM|LS_COLORS|(SSH|XDG|DBUS)_\w+"
    r"|GRPC_VERBOSITY|LC_CTYPE|(?i:\w+_proxy)|.*\W.*",
    re.DOTALL,
)
"""The variables of a login, of this program and of the proxy, and the functions of a shell."""


def unit(words: Sequence[str], folder: Path, has_low_port: bool) -> str:
    """Return the unit for the arguments ``words`` of ``flwr-gossip``.

    The proxy's variables go into a private file in ``folder``, since they may have a password.
    Every user can read a unit, so it has only known variables, and names the others.
    """
    further = "AmbientCapabilities=CAP_NET_BIND_SERVICE\n" if has_low_port else ""
    if proxies := urllib.request.getproxies_environment():
        escaped = {kind: re.sub(r'["\\`$]', r"\\\g<0>", url) for kind, url in proxies.items()}
        lines = [f'{kind}_proxy="{url}"\n'.encode() for kind, url in escaped.items()]
        write_atomic(folder / "proxy.env", lines)
        further += f"EnvironmentFile={_path(folder / 'proxy.env')}\n"
    variables, left_out = [], []
    for name, value in sorted({**os.environ, "FLWR_HOME": str(flower_home().absolute())}.items()):
        assignment = f"{name}={value}"
        if _KEPT.fullmatch(name) and not _SECRET.search(assignment):
            variables.append(assignment)
        elif not _UNMENTIONED.fullmatch(name):
            left_out.append(name)
    note = (
        f"# These variables are left out, since they may be secret: {', '.join(left_out)}\n"
        "# If the app needs one, put it into a root-only file, and add EnvironmentFile=FILE.\n"
    )
    arguments = [word.replace("$", "$$") for word in words]
    # An app can write proxy.env, and maybe a folder of libraries. Root would then load its code.
    is_unsafe_for_root = proxies or any(variable.startswith("LD_") for variable in variables)
    return _UNIT.format(
        gpu="" if is_unsafe_for_root else _GPU,
        gpu_unit=_GPU_UNIT if is_unsafe_for_root else "",
        name=f"flwr-gossip-{words[0]}",
        command=words[0],
        user=getpass.getuser(),
        cwd=_path(Path.cwd()),
        variables=" ".join(map(_quoted, variables)),
        words=" ".join(map(_quoted, [find_program("flwr-gossip"), *arguments])),
        further=further,
        left_out=note if left_out else "",
    )


def _quoted(word: str) -> str:
    """Return a word as systemd.syntax(7) quotes it."""
    if re.fullmatch(r"[\w/=:,.-]+", word):
        return word
    escaped = re.sub(r'["\\\x00-\x1f\x7f]', lambda match: f"\\x{ord(match[0]):02x}", word)
    return f'"{escaped.replace("%", "%%")}"'


def _path(path: Path) -> str:
    """Return a path for a setting that knows no quotes."""
    text = str(path)
    if not text.isprintable() or "\\" in text or text.endswith(" "):
        raise ValueError(f"a unit cannot name the folder {text!r}. Work in another one.")
    return text.replace("%", "%%")
