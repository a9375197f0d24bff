"""Flower's strategies and mods that need a server, and the nearest thing without one.

``serverless`` and ``flwr-gossip convert`` refuse these by their name, before anything trains. Any
other strategy runs, and is stopped only if it does read a single node's numbers.
"""

from __future__ import annotations

import re

INSTEAD = (
    "Keep this strategy, or use serverless(FedAvg(...)), in which robust=1 tolerates false models, "
    "and algorithm=... changes what the nodes exchange."
)

_SECURE = (
    "Write serverless(strategy, secure=True) in the ServerApp, with DefaultWorkflow() if it has a "
    "workflow, and gossip_mod in place of secaggplus_mod or secagg_mod in ClientApp(mods=[...]); "
    "see docs/secure-aggregation.md."
)
SECAGG_WORKFLOW = f"Flower's secure aggregation needs a server, but ours does not. {_SECURE}"
_SECAGG_MOD = (
    f"The ClientApp has the mod of Flower's secure aggregation, which needs a server. {_SECURE}"
)

_ADVICE = {
    r"Bulyan|FedMedian|FedTrimmedAvg|(Multi)?Krum": (
        "compares the models of all nodes, which needs a server. serverless(FedAvg(...), robust=1) "
        "tolerates one false neighbour of each node."
    ),
    r"DifferentialPrivacyServerSide\w+|DPFedAvg\w+": (
        "is central differential privacy, which needs a server that sees all updates. Use the "
        "strategy without it, and LocalDpMod in the ClientApp; see docs/privacy.md."
    ),
    r"FedXgb\w+": "combines decision trees, which cannot be averaged. Keep this strategy for them.",
    r"QFedAvg": (
        "weights each update by its loss and its norm, which needs a server. Gossip() gives all "
        "nodes the same weight, whatever their data."
    ),
    r"FedAvgAndroid": f"decodes the bytes of each node's model itself. {INSTEAD}",
}
"""Names of either API, as patterns -> why they need a server, and what to do."""

_FEATURES = {
    "fixedclipping_mod": "central differential privacy",
    "adaptiveclipping_mod": "central differential privacy",
}
"""Part of a mod's name, which also occurs in its error messages -> name of the feature."""


def base_advice(name: str) -> str:
    """Return what to do instead of Flower's class ``name``, or "" if it may need no server."""
    name = name.rpartition(".")[2]
    for pattern, advice in _ADVICE.items():
        if re.fullmatch(pattern, name):
            return f"{name} {advice}"
    return ""


def why_unsupported(text: str) -> str:
    """Return advice if ``text``, a mod's name or an error message, names an unsupported mod.

    Otherwise return "".
    """
    if re.search(r"\bsecagg(plus)?_(mod|configs)\b", text):  # not a project's own "secagg_demo"
        return _SECAGG_MOD
    for mark, feature in _FEATURES.items():
        if mark in text:
            return (
                f"The ClientApp uses {feature}, which needs a server that sees all updates. Remove "
                "its mod from ClientApp(mods=[...]), or use one of Flower's own strategies. "
                "docs/when-not.md describes other ways to protect a model."
            )
    return ""
