"""The five rules of examples/own_rules are short, and do what they say."""

import inspect

import pytest

import compare
from own_rules import rules

RULES = [rules.TrimmedMean, rules.LossWeighted, rules.HighestLoss, rules.Similar]


@pytest.mark.parametrize("rule", [*RULES, rules.moving_devices])
def test_a_rule_has_at_most_25_lines(rule):
    assert len(inspect.getsourcelines(rule)[0]) <= 25


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["trimmed-mean", "loss-weighted", "similar"])
def test_a_rule_mends_its_flaw(rule):
    with_it, plain = (compare.accuracy(rule, one, 0, nodes=9, rounds=5) for one in (False, True))
    assert with_it > 75 > plain


@pytest.mark.slow
def test_the_table_has_each_rule_beside_the_plain_strategy(capsys):
    compare.main(["--nodes", "4", "--rounds", "2"])
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    assert [(len(row), row[2].count(","), row[4].count(",")) for row in rows] == 5 * [(5, 2, 2)]
