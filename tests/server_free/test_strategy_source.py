"""The verdict on a strategy's source is right, and the same for a class and for its syntax tree."""

import ast
import importlib.util
import linecache
import re
import sys
import textwrap
from contextlib import nullcontext

import pytest
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.strategy_source import SUPPORTED, base_advice, check_live, objections

HELPERS = """
import functools
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

def losses(results):
    return [res.metrics["loss"] for _, res in results]

def sizes(results):
    return [len(res.parameters.tensors) for _, res in results]

def get_weights(net):
    return [value.cpu().numpy() for value in net.state_dict().values()]

def noisy(arrays):
    return [layer + np.random.normal(size=layer.shape) for layer in arrays]

def timed(function):
    def wrapper(*args, **kwargs):
        result = function(*args, **kwargs)
        print(time.time())
        return result
    return wrapper

def best(count):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(self, rnd, results, failures):
            return function(self, rnd, results[:count], failures)
        return wrapper
    return decorate
"""
MEAN = "p, m = super().aggregate_fit(rnd, results, failures)"
ARRAYS = "a, m = super().aggregate_train(rnd, replies)"
NDARRAYS = f"{MEAN}\nw = parameters_to_ndarrays(p)"


def method(signature, body):
    return f"def {signature}:\n{textwrap.indent(body, '    ')}\n"


def fit(before="", after="return p, m", more="", base="old.FedAvg", mean=MEAN):
    return base, more + method(
        "aggregate_fit(self, rnd, results, failures)", f"{before}\n{mean}\n{after}"
    )


def weights(after):
    return fit(after=after, mean=NDARRAYS)


def train(before="", after="return a, m", base="new.FedAvg"):
    return base, method("aggregate_train(self, rnd, replies)", f"{before}\n{ARRAYS}\n{after}")


def configure_fit(body):
    return "old.FedAvg", method("configure_fit(self, rnd, parameters, manager)", body)


def configure_train(body):
    return "new.FedAvg", method("configure_train(self, rnd, arrays, config, grid)", body)


def loop(step):
    body = f"""arrays = initial_arrays
for rnd in range(num_rounds):
    replies = grid.send_and_receive(messages=self.configure_train(rnd, arrays, config, grid))
{textwrap.indent(step, "    ")}
    found = grid.send_and_receive(self.configure_evaluate(rnd, arrays, config, grid))
    wandb.summarize(found, self.aggregate_evaluate(rnd, found))"""
    return "new.FedAvg", method("start(self, grid, initial_arrays, num_rounds=3)", body)


STEP = "mean, m = self.aggregate_train(rnd, replies)\nif mean is not None:\n    arrays = mean"
BACK = "return ndarrays_to_parameters(w), m"
CONFIGURE = "return super().configure_train(rnd, arrays, config, grid)"
ACCEPTED = [
    fit("if not results:\n    return None, {}"),
    fit("if len(results) == 0:\n    return self.last, {}"),
    fit("if failures and not self.accept_failures:\n    return None, {}"),
    fit("for c, r in results:\n    db.put(c, c.cid, r.num_examples, r.metrics.get('loss'))"),
    fit("for i, (c, r) in enumerate(results):\n    db.put(i, c, getattr(r, 'metrics', {}))"),
    fit("log(INFO, '%s', results)\ndb.put(len(results), results[0][1].metrics, results[0][0])"),
    fit("results = sorted(results, key=lambda pair: pair[0].cid)"),
    fit("results.sort(key=lambda pair: pair[0].cid)"),
    fit("results = [(c, r) for c, r in results if r.status.code == Code.OK]"),
    fit("results = [(c, r) for c, r in results if r.num_examples > 0]"),
    fit("slow = [r for _, r in results if r.metrics['time'] > 3]\nprint(len(slow))"),
    fit("db.put(max(results, key=lambda x: x[1].metrics['acc'])[0].cid)"),
    fit("clients, replies = zip(*results)\ndb.put([r.metrics for r in replies])"),
    fit("db.put(losses(results), list(map(lambda x: x[1].metrics, results)))"),
    fit("for _, r in results:\n    r.metrics['seen'] = r.metrics.pop('loss') * 2"),
    fit(
        "self.note(results=results)", more=method("note(self, results)", "db.put(losses(results))")
    ),
    fit("self.note(results)", more="@staticmethod\n" + method("note(rs)", "db.put(losses(rs))")),
    fit(more="@timed\n"),
    fit("self.note(results)", more=method("note(self, rs)", "rs and self.note(rs[1:])")),
    fit("accs = {c.cid: r.metrics['acc'] for c, r in results}\ndb.put(max(accs, key=accs.get))"),
    fit("db.put([r.metrics for _, r in sorted(results, key=itemgetter(0))])"),
    fit("for c, r in dict(results).items():\n    db.put(c, r.metrics)"),
    fit("for c, r in tqdm(results, 'clients'):\n    db.put(c, r.metrics)"),
    fit("if rnd == 1:\n    results = list(results)\nelse:\n    results = results[:]"),
    fit("try:\n    db.put(losses(results))\nexcept KeyError:\n    return self.last, {}"),
    weights(f"w = [np.asarray(layer, dtype=self.dtype) for layer in w]\n{BACK}"),
    weights("m['mb'] = sum(a.nbytes for a in w) / 1e6\nsave(w, rnd)\nreturn p, m | {'r': rnd + 1}"),
    train(after="s = OrderedDict(zip(self.keys, a.to_numpy_ndarrays()))\nreturn ArrayRecord(s), m"),
    train("for r in replies:\n    db.put(next(iter(r.content.metric_records.values())))"),
    train("db.put([r.error.reason for r in replies if r.has_error()])"),
    loop(f"replies = grid.send_and_receive([Message(f(arrays), 1, MessageType.TRAIN)])\n{STEP}"),
    fit("self.eta = 1\nself.current_weights = None"),
    fit("print(self.eta)", base="old.FedAdam"),
    fit(after="if p is None:\n    return self.last, m\nself.last = p\nreturn self.last, m"),
    fit(after="if p is not None:\n    save(p)\n    return p, m\nreturn self.last, {}"),
    fit(
        mean="out = super().aggregate_fit(rnd, results, failures)", after="save(out[0])\nreturn out"
    ),
    fit(mean="", after="return super().aggregate_fit(rnd, results=results, failures=failures)"),
    weights(f"np.savez(self.folder / f'{{rnd}}.npz', *w)\n{BACK}"),
    weights("self.saved[rnd] = w\nreturn ndarrays_to_parameters(self.saved[rnd]), m"),
    weights("acc = test(w) * 100\nif acc > self.acc:\n    self.best = p\nreturn p, {'acc': acc}"),
    weights("m['step'] = norm([a - b for a, b in zip(w, self.w)])\nself.w = w\nreturn p, m"),
    weights(f"set_weights(self.net, w)\nw = get_weights(self.net)\n{BACK}"),
    weights(
        f"net = Net(3)\nnet.load_state_dict(dict(zip(self.keys, w)))\nw = get_weights(net)\n{BACK}"
    ),
    weights("self.all += [w]\nreturn ndarrays_to_parameters(self.all[-1]), m"),
    weights("self.all = {**self.all, rnd: w}\nreturn ndarrays_to_parameters(self.all[rnd]), m"),
    weights("save(noisy(w))\nreturn p, m"),
    ("old.FedAvg", method("aggregate_fit(self, *args)", "return super().aggregate_fit(*args)")),
    (
        "old.FedAvg",
        method("aggregate_evaluate(self, rnd, results, failures)", "return f(results[:1])"),
    ),
    ("new.FedAvg", method("aggregate_fit(self, rnd, results, failures)", "return sizes(results)")),
    train("replies = list(replies)\ndb.put([r.content['metrics']['loss'] for r in replies])"),
    train("replies, errors = self._check_and_log_replies(replies, is_train=True)\ndb.put(errors)"),
    train("replies = list(filter(lambda r: not r.has_error(), replies))"),
    train(
        "ok = []\nfor r in replies:\n    if r.has_error():\n        continue\n"
        "    ok.append(r)\nreplies = ok"
    ),
    train("db.put(self.train_metrics_aggr_fn([r.content for r in replies], 'n'))"),
    train("for r in replies:\n    db.put(r.metadata.src_node_id, dict(r.content.metric_records))"),
    train(after="s = a.to_torch_state_dict()\ntorch.save(s, 'f')\nreturn ArrayRecord(s), m"),
    configure_fit(
        "if self.stop:\n    return []\nreturn super().configure_fit(rnd, parameters, manager)"
    ),
    configure_fit("return [(c, FitIns(parameters, {'lr': 1 / rnd})) for c in manager.sample(2)]"),
    configure_fit(
        "pairs = super().configure_fit(rnd, parameters, manager)\n"
        "return [(c, FitIns(ins.parameters, ins.config | {'id': c.cid})) for c, ins in pairs]"
    ),
    configure_train(f"config['lr'] *= 0.5\nself.current_arrays = arrays\n{CONFIGURE}"),
    configure_train("return send(RecordDict({self.arrayrecord_key: arrays, 'config': f(config)}))"),
    loop(STEP),
    loop(f"{STEP}\nif test(arrays) > self.best:\n    self.best_arrays = arrays\nelse:\n    break"),
]
REFUSED = {
    "reads the arrays of a single node": [
        fit("w = [parameters_to_ndarrays(r.parameters) for _, r in results]"),
        fit("db.put(sizes(results))"),
        fit("first = results[0][1]\nprint(getattr(first, 'parameters'))"),
        fit("def size(r):\n    return r.parameters\nprint([size(r) for _, r in results])"),
        fit("results = sorted(results, key=lambda pair: norm(pair[1].parameters))"),
        fit("self.kept = results", more=method("evaluate(self, rnd, p)", "sizes(self.kept)")),
        train("for r in replies:\n    save(r.content['arrays'])"),
        train("for r in replies:\n    save(r.content.get(self.arrayrecord_key))"),
        train("for r in replies:\n    save(r.content['model'].to_numpy_ndarrays())"),
        train("save([r.content.array_records for r in replies])"),
        loop(f"save([r.content['arrays'] for r in replies])\n{STEP}"),
    ],
    "only some of the replies": [
        fit("results = [(c, r) for c, r in results if r.metrics['acc'] > 0.5]"),
        fit("if rnd > 3:\n    results = sorted(results, key=lambda x: x[1].num_examples)[:3]"),
        fit("results = [results[0]]"),
        fit("results.pop()"),
        fit("results = list(filter(lambda x: x[0].cid != '1', results))"),
        fit(more="@best(2)\n"),
        train(
            "ok = []\nfor r in replies:\n    if bad(r.metadata):\n        continue\n"
            "    ok.append(r)\nreplies = ok"
        ),
        (
            "new.FedAvg",
            method("_check_and_log_replies(self, replies, **_)", "return replies[1:], []"),
        ),
    ],
    "changes the weight": [
        fit("for _, r in results:\n    r.num_examples = 1"),
        train("for r in replies:\n    r.content['metrics']['num-examples'] *= 2"),
    ],
    "passes replies to": [
        fit("pickle.dump(results, file)"),
        fit("self.callback(results)"),
        fit("scores = list(map(model.score, results))"),
        fit("results.sort(key=self.score)"),
        fit("results = [(c, replace(r, num_examples=1)) for c, r in results]"),
        train("aggregate_arrayrecords([r.content for r in replies], 'n')"),
    ],
    "changes or replaces the averaged model": [
        weights(f"w = noisy(w)\n{BACK}"),
        weights(f"w = [np.clip(layer, -1, 1) for layer in w]\n{BACK}"),
        weights(f"for layer in w:\n    layer *= 0.9\n{BACK}"),
        weights(f"w[0] = self.frozen\n{BACK}"),
        weights("if test(w) < self.acc:\n    p = self.best\nreturn p, m"),
        weights("if test(w) > self.acc:\n    self.best = p\nreturn self.best, m"),
        fit(after="return None, m"),
        weights(f"w = w if test(w) > self.acc else self.best\n{BACK}"),
        weights(
            f"if self.w is not None:\n    w = [(a + b) / 2 for a, b in zip(w, self.w)]\n{BACK}"
        ),
        train(after="a['0'] = Array(0.99 * a['0'].numpy())\nreturn a, m"),
    ],
    "other arrays than the averaged model": [
        configure_fit("return [(c, FitIns(self.own[c.cid], {})) for c in manager.sample(2)]"),
        configure_train(f"arrays = ArrayRecord(noisy(arrays.to_numpy_ndarrays()))\n{CONFIGURE}"),
        configure_train("return send(RecordDict({'arrays': self.own, 'config': config}))"),
        loop(f"{STEP}\narrays = ArrayRecord(noisy(arrays.to_numpy_ndarrays()))"),
    ],
    "does not let Flower average": [fit(mean="", after="return self.model, {}"), loop("pass")],
    r"Write super\(\).aggregate_fit": [
        fit(mean="p, m = old.FedAvg.aggregate_fit(self, rnd, results, failures)")
    ],
    "changes eta": [fit("self.eta *= 0.9", base="old.FedAdam")],
    "m_t": [train("save(self.m_t)", base="new.FedYogi")],
    "no source for aggregate_fit": [("old.FedAvg", "aggregate_fit = functools.partial(print)")],
}


def load(folder, text, name="project"):
    path = folder / f"{name}.py"
    path.write_text(text)
    spec = importlib.util.spec_from_file_location(name, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def both_verdicts(folder, base, body):
    text = f"{HELPERS}\nclass Mine({base}):\n{textwrap.indent(body, '    ')}"
    nodes = ast.parse(text).body
    functions = {one.name: one for one in nodes if isinstance(one, ast.FunctionDef)}
    base = base.replace("old", "flwr.server.strategy").replace("new", "flwr.serverapp.strategy")
    found = objections(base, nodes[-1:], lambda node: functions.get(ast.unparse(node)))
    try:
        check_live(load(folder, text).Mine)
    except PlanError as error:
        return found, str(error)
    return found, ""


@pytest.mark.parametrize(("base", "body"), ACCEPTED, ids=range(len(ACCEPTED)))
def test_code_that_saves_logs_or_schedules_is_accepted(base, body, tmp_path):
    assert both_verdicts(tmp_path, base, body) == ([], "")


@pytest.mark.parametrize(
    ("text", "case"), [(text, case) for text, cases in REFUSED.items() for case in cases]
)
def test_another_aggregation_is_refused_with_its_place(text, case, tmp_path):
    found, error = both_verdicts(tmp_path, *case)
    place = "" if "no source" in text else f"{tmp_path / 'project.py'}:{found[0].node.lineno}: "
    assert error == place + found[0].text
    assert found[0].text.startswith("Mine ")
    assert re.search(text, error)


@pytest.mark.parametrize("api", [old, new])
def test_flowers_strategies_run_or_get_advice(api):
    for name in set(api.__all__) - {"Result"}:
        if name in SUPPORTED:
            check_live(getattr(api, name))
            assert not base_advice(name)
        else:
            with pytest.raises(PlanError, match=re.escape(base_advice(name))):
                check_live(getattr(api, name))
    assert "robust=1" in base_advice("Krum")
    assert "LocalDpMod" in base_advice("DifferentialPrivacyServerSideFixedClipping")


def test_two_of_flowers_strategies_are_refused():
    with pytest.raises(PlanError, match="both FedProx and FedMedian"):
        check_live(type("Mine", (old.FedProx, old.FedMedian), {}))


@pytest.mark.parametrize("helper", ["losses", "sizes"])
@pytest.mark.parametrize("call", ["tools.{}(results)", "from tools import {} as f; f(results)"])
def test_mixins_and_other_modules_are_followed(helper, call, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "tools", load(tmp_path, HELPERS, "tools"))
    body = textwrap.indent(fit(call.format(helper))[1], "    ")
    mixin = load(tmp_path, f"import tools\nclass Logs:\n{body}").Logs

    class Mine(mixin, old.FedAvg):
        def aggregate_fit(self, rnd, results, failures):
            return super().aggregate_fit(rnd, results, failures)

    check_live(type("Unused", (old.FedAvg, mixin), {}))
    with pytest.raises(PlanError, match="py:10: ") if helper == "sizes" else nullcontext():
        check_live(Mine)


def test_a_class_of_a_notebook_is_checked_and_one_without_source_is_refused(monkeypatch):
    text = f"class Mine(old.FedAvg):\n{textwrap.indent(fit()[1], '    ')}"
    names = {"old": old, "__name__": "__main__"}
    exec(compile(text, "<cell>", "exec"), names)
    with pytest.raises(PlanError, match="no source for aggregate_fit"):
        check_live(names["Mine"])
    monkeypatch.setitem(linecache.cache, "<cell>", (0, None, text.splitlines(True), "<cell>"))
    check_live(names["Mine"])
