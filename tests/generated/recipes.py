"""A recipe says what a generated strategy and its clients do. The default is plain FedAvg."""

import random
from dataclasses import dataclass, field, fields, replace

OPTIMIZERS = ("FedAvgM", "FedAdam", "FedYogi", "FedAdagrad")


def choice(default, *others, chance=0.3):
    """Declare a feature, which has one of the other values with this chance."""
    return field(default=default, metadata={"others": others, "chance": chance})


@dataclass(frozen=True, repr=False)
class Recipe:
    seed: int = 0  # for random.seed, and for the rounds in which something happens
    api: str = choice("message", "old", chance=0.5)
    # "flower" is Flower's class itself, and "direct" extends only Strategy.
    shape: str = choice("subclass", "wrapper", "direct", "flower", chance=0.45)
    base: str = choice("FedAvg", "FedProx", *OPTIMIZERS, chance=0.35)
    nodes: int = choice(3, 2, 4, 5, chance=0.7)
    rounds: int = choice(2, 3, 4, 5, chance=0.9)
    dtype: str = choice("float64", "float32", chance=0.2)
    selection: str = choice(
        "all", "fraction", "filter", "held out", "all at first", "replacement", chance=0.7
    )
    evaluation: str = choice("all", "none", "fraction", "held out", "even rounds", chance=0.6)
    empty_rounds: bool = choice(False, True, chance=0.15)
    own_configs: bool = choice(False, True)
    extra_records: bool = choice(False, True)
    actions: bool = choice(False, True)
    group_ids: bool = choice(False, True)
    queries: str = choice("none", "send", "push")
    schedule: bool = choice(False, True)
    counts_bytes: bool = choice(False, True, chance=0.15)
    replies: str = choice("all", "drop", "repeat", "reweight", chance=0.45)
    mean: str = choice(
        "super", "helper", "average", "sum", "updates", "in place", "stack", chance=0.4
    )
    failures: str = choice("none", "train", "evaluate", "whole round")
    accept_failures: bool = choice(True, False)
    discards: str = choice("never", "before the mean", "after the mean", chance=0.2)
    change: str = choice("none", "shrink", "prune", "prune when sending", "roll back")
    evaluates_first: bool = choice(False, True, chance=0.15)
    stops_in: str = choice("never", "configure", "aggregate", "evaluation", chance=0.15)
    keeps: str = choice("nothing", "unread means", "read means", "best")
    evaluate_fn: bool = choice(False, True)
    stateful_clients: bool = choice(False, True)
    initial_from_client: bool = choice(False, True, chance=0.2)
    # From a random round on, the replies have other shapes, or float64 in place of float32.
    form: str = choice("fixed", "grows", "widens", "widens at some sites", chance=0.4)

    def __repr__(self):
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        own = [f"{k}={v!r}" for k, v in values.items() if v != getattr(Recipe, k)]
        return f"Recipe({', '.join(own)})"

    def happens(self, *event, chance=0.35):
        """Return whether an event happens; the answer is always the same."""
        return random.Random(repr((self.seed, *event))).random() < chance

    @property
    def form_round(self):
        """The first round whose replies have the new form."""
        return random.Random(repr((self.seed, "form"))).randint(1, self.rounds)

    def simpler(self):
        """Return the recipes that have one feature less."""
        names = [one.name for one in fields(self)[1:] if getattr(self, one.name) != one.default]
        return [replace(self, **{name: getattr(Recipe, name)}) for name in names]


_WITHOUT_SUBCLASS = {
    *("api", "shape", "base", "nodes", "rounds", "dtype", "selection", "evaluation", "failures"),
    *("accept_failures", "evaluate_fn", "stateful_clients", "initial_from_client", "form"),
}
_ONLY_IN = {
    "message": {"extra_records", "actions", "group_ids"},
    "old": {"initial_from_client"},
}


def _against_form(recipe):
    """Return the features with which a change of the form cannot give exactly Flower's run."""
    unused = set()
    if recipe.selection == "replacement":  # a round of several orders keeps its form
        unused.add("selection")
    if recipe.mean == "updates":  # NumPy cannot add larger or wider updates in place
        unused.add("mean")
    if recipe.form == "grows":  # the adaptive optimizers of the Message API refuse other shapes
        is_refused = recipe.api == "message" and recipe.base in OPTIMIZERS[1:]
        return unused | ({"form"} if is_refused else set())
    # The nodes keep float64 if a strategy goes back to float32, and FedAdam never has float32.
    unused |= {"discards", "accept_failures"}
    if recipe.change == "roll back":
        unused.add("change")
    if recipe.mean == "in place":
        unused.add("mean")
    return unused | ({"form"} if recipe.base == "FedAdam" else set())


def draw(seed):
    """Return the recipe of a seed, without the features that would have no effect in it."""
    generator = random.Random(seed)
    values = {}
    for one in fields(Recipe)[1:]:
        if generator.random() < one.metadata["chance"]:
            values[one.name] = generator.choice(one.metadata["others"])
    recipe = Recipe(seed, **values)
    unused = set(_ONLY_IN["message" if recipe.api == "old" else "old"])
    if recipe.shape == "flower":
        unused |= values.keys() - _WITHOUT_SUBCLASS
    if recipe.base == "FedAdam":  # it turns a model into float64, which has a test of its own
        unused.add("dtype")
    if recipe.shape == "direct":
        unused.add("base")
    elif recipe.base in OPTIMIZERS:
        unused |= {"mean", "initial_from_client"}
    if recipe.form != "fixed":
        unused |= _against_form(recipe)
    if recipe.form.startswith("widens"):
        values["dtype"] = "float32"
    return Recipe(seed, **{name: value for name, value in values.items() if name not in unused})
