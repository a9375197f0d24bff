"""Shows Ray's dashboard process an empty cluster file, so that it does not look for a cloud.

Python imports this module at startup, because its folder is on the ``PYTHONPATH`` of Ray.
"""

import os
import sys
from importlib import import_module
from typing import Any

_expanduser = os.path.expanduser


def _with_empty_cluster_file(path: Any) -> Any:
    return os.devnull if path == "~/ray_bootstrap_config.yaml" else _expanduser(path)


if __name__ == "sitecustomize":
    if sys.argv[0].endswith(os.path.join("ray", "dashboard", "dashboard.py")):
        os.path.expanduser = _with_empty_cluster_file

    # Run the module that this one hides. If there is none, Python ignores the ImportError.
    sys.path.remove(os.path.dirname(__file__))
    del sys.modules[__name__]
    import_module(__name__)
