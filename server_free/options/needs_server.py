"""Lists Flower's strategies and mods that need a server, with advice on serverless alternatives.

``serverless`` and ``flwr-gossip convert`` refuse these by name, before anything trains. Any other
strategy runs, and is stopped only if it actually reads the values of a single node's model.
"""

from __future__ import annotations

import re

_MIXER = (
    "For a median or another rule at each node, use Gossip(mixer=..., strategy=FedAvg(...)); see "
    "docs/topologies.md. With any of these options, sites see each other's models."
)
INSTEAD = (
    "Keep the server, or use serverless(FedAvg(...), secure=False), in which robust=1 tolerates "
    f"poisoned models, and algorithm=... changes what the nodes exchange. {_MIXER}"
)

_SECURE = (
    "Write serverless(strategy, secure=True) in the ServerApp, with DefaultWorkflow() if it has a "
    "workflow, and gossip_mod in place of secaggplus_mod or secagg_mod in ClientApp(mods=[...]); "
    "see docs/security.md."
)
SECAGG_WORKFLOW = f"Flower's secure aggregation needs a server, but ours does not. {_SECURE}"
_SECAGG_MOD = (
    f"The ClientApp has the mod of Flower's secure aggregation, which needs a server. {_SECURE}"
)

FIXED_CLIPPING = r"DifferentialPrivacy(Server|Client)SideFixedClipping"
"""Matches Flower's central DP wrappers, of either API, whose clipping and noise the nodes apply."""

NOT_EXTENDED = (
    "The nodes take over the clipping and the noise, so its methods would never run. Use Flower's "
    "class itself, and move your code to the strategy inside it."
)

_FIXED = (
    "Use serverless(DifferentialPrivacyServerSideFixedClipping(FedAvg(...), ...)), in which the "
    "sites clip their updates and share the noise; see docs/security.md."
)

_ADVICE = {
    r"Bulyan|FedMedian|FedTrimmedAvg|(Multi)?Krum": (
        "compares the models of all nodes, which needs a server. serverless(FedAvg(...), robust=1, "
        f"secure=False) tolerates one false neighbour of each node. {_MIXER}"
    ),
    r"DifferentialPrivacy\w+AdaptiveClipping|DPFedAvgAdaptive": (
        f"adapts its clipping norm to the single updates, which needs a server. {_FIXED}"
    ),
    r"DPFedAvgFixed": f"is Flower's former central differential privacy. {_FIXED}",
    r"FedXgb\w+": "combines decision trees, which cannot be averaged. Keep the server for them.",
    r"QFedAvg": (
        "weights each update by its loss and its norm, which needs a server. "
        "serverless(FedAvg(), weighting='equal') gives all nodes the same weight."
    ),
    r"FedAvgAndroid": f"decodes the bytes of each node's model itself. {INSTEAD}",
}
"""Pattern of class names, in either of Flower's APIs -> why they need a server, and what to do."""

CLIPPING_MOD = "fixedclipping_mod"

_CLIPPING_MOD = (
    "The ClientApp uses central differential privacy, but its fixedclipping_mod gets no clipping "
    "norm. Write serverless(DifferentialPrivacyClientSideFixedClipping(FedAvg(...), ...)), and "
    "with the Message API @app.train(mods=[fixedclipping_mod]); see docs/security.md."
)
_ADAPTIVE_MOD = (
    "The ClientApp uses central differential privacy with adaptive clipping, which needs a server. "
    f"Remove adaptiveclipping_mod. {_FIXED}"
)


def base_advice(name: str, is_extended: bool = False) -> str:
    """Return what to do instead of Flower's class ``name``, or "" if it may need no server.

    With ``is_extended``, the advice is for a subclass of that class.
    """
    name = name.rpartition(".")[2]
    if is_extended and re.fullmatch(FIXED_CLIPPING, name):
        return NOT_EXTENDED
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
    if "adaptiveclipping_mod" in text:
        return _ADAPTIVE_MOD
    # The clipping mod's other errors concern the app's arrays, and need no advice.
    if text == CLIPPING_MOD or (CLIPPING_MOD in text and "clipping_norm" in text):
        return _CLIPPING_MOD
    return ""
