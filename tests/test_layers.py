"""The core imports no add-on and no tool, except for the imports in ``layer_exceptions.txt``.

That list only shrinks: give a new feature a seam in the core instead of an entry.
"""

import ast
from pathlib import Path

from source_tree import ROOT, imported_names, module_name, source_files

OUTSIDE = {
    "strategies.": "adapted comparison ordered own_state secure supervised trials",
    "strategies.loop.": "adoption stamps wrap_up",
    "strategies.nodes.": "late_orders",
    "strategies.planning.": "batches budgets noise unfinished",
    "strategies.records.": "checkpoint earlier_order journal resume_advice saved_run weights",
    "strategies.run.": "participation",
    "strategies.runtimes.": "deliveries late_answers node_offers ordered_time round_costs "
    "simulated_time unmasked_",
    "clients.": "cli noise privacy saved scripts secure unattended_model",
    "clients.exchange.": "group_mean server_step simulated_link stand_in_link stored_updates "
    "unmasked_",
    "server_free.": "algorithms.server_optimizers closing comparison flower_internals.bundles "
    "flower_internals.scripts flower_strategies forecast migrations.checkpoints ordered_models "
    "report runs.supervised secure simulation site_progress theory",
}
"""The beginnings of the names of add-ons and tools."""
PREFIXES = tuple(f"flwr_gossip.{at}{name}" for at in OUTSIDE for name in OUTSIDE[at].split())
ASSEMBLY = ("flwr_gossip", "flwr_gossip.strategies", "flwr_gossip.clients")


def imports_by_the_core():
    files = {module_name(path): path for path in source_files()}
    found = set()
    for module, path in files.items():
        if module.startswith(PREFIXES) or module in ASSEMBLY:
            continue
        tree = ast.parse((ROOT / path).read_text())
        for name in imported_names(tree, module, path.endswith("__init__.py")):
            target = name if name in files else name.rpartition(".")[0]
            if target.startswith(PREFIXES):
                found.add(f"{module} {target}".replace("flwr_gossip.", ""))
    return sorted(found)


def test_the_core_imports_only_the_listed_add_ons():
    listed = Path(__file__).with_name("layer_exceptions.txt").read_text().splitlines()
    assert imports_by_the_core() == listed
