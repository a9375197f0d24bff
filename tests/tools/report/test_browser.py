"""The page in a real browser: it renders at phone and desktop width, in light and dark."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from flwr_gossip.tools.report import read_all, write_report
from support.browser import CHROMIUM, Browser
from support.report_pages import (
    HOSTILE,
    write_eventful,
    write_fedavg,
    write_hostile,
    write_on_network,
)
from support.run_samples import sample_config, write_sample, write_simulated

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        CHROMIUM is None, reason="needs a chromium on PATH (Debian: apt-get install chromium)"
    ),
]

Report = Callable[[str], Path]

LONG = "Teleportation (32 active, bf16)"
VISIBLE = """[...document.querySelectorAll('.chart')].filter(chart => chart.offsetHeight)
  .map(chart => chart.getAttribute('aria-label'))"""
SPILLED = """[...document.querySelectorAll('.chart svg, .graph')]
  .filter(svg => svg.checkVisibility()).flatMap(svg => {
    const frame = svg.getBoundingClientRect();
    return [...svg.querySelectorAll('text')].filter(text => {
      const box = text.getBoundingClientRect();
      return box.left < frame.left - 1 || box.right > frame.right + 1;
    }).map(text => text.textContent);
  })"""
SMALLEST = """Math.min(...[...document.querySelectorAll('.chart text')]
  .filter(text => text.checkVisibility()).map(text => text.getBoundingClientRect().height))"""
BRIGHTNESS = """['backgroundColor', 'color'].map(name => getComputedStyle(document.body)[name])
  .map(color => color.match(/[0-9]+/g).slice(0, 3).reduce((sum, part) => sum + +part / 765, 0))"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as started:
        yield started


@pytest.fixture(scope="module")
def report_of(tmp_path_factory: pytest.TempPathFactory) -> Report:
    """A function that writes a report when it is first needed."""
    root = tmp_path_factory.mktemp("reports")
    gossip = write_sample(root / "gossip", sample_config(nodes=40, rounds=200, active=None))
    fedavg = write_fedavg(root / "fedavg", 0.8)
    runs = {
        "one": [write_sample(root / "one")],
        "several": [gossip, write_simulated(root / "simulated"), fedavg],
        "race": [write_on_network(root / name, name) for name in ("FedAvg", "Gossip")],
        "many": [
            write_on_network(root / f"{count}-{seed}", f"{LONG} {count}", 7.0 * count, seed=seed)
            for count in range(1, 11)
            for seed in range(2)
        ],
        "eventful": [write_eventful(root / "eventful", HOSTILE)],
        "hostile": [write_hostile(root / "hostile")],
    }

    @cache
    def report(name: str) -> Path:
        write_report(read_all(runs[name]), root / f"{name}.html")
        return root / f"{name}.html"

    return report


@pytest.mark.parametrize(
    ("name", "width"),
    [
        *((name, 360) for name in ("one", "several", "hostile", "race", "many", "eventful")),
        ("hostile", 1280),
        ("many", 1280),
    ],
)
def test_a_report_is_readable_at_this_width(
    browser: Browser, report_of: Report, name: str, width: int
) -> None:
    with browser.page(report_of(name), width) as page:
        assert page.complaints() == []
        assert page.value("document.documentElement.scrollWidth") <= width
        assert len(page.value(VISIBLE)) == 1
        assert page.value(SPILLED) == []
        assert page.value(SMALLEST) > 10.0


def test_the_switches_choose_the_chart(browser: Browser, report_of: Report) -> None:
    with browser.page(report_of("several"), 1280) as page:
        first = "accuracy of the global model against"
        assert page.value(VISIBLE)[0].startswith(f"{first} local updates.")
        page.value("document.getElementById('bytes').click()")
        assert page.value(VISIBLE)[0].startswith(f"{first} MB sent.")
        page.value("document.getElementById('m1').click()")
        (text,) = page.value(VISIBLE)
        assert text.startswith("accuracy against MB sent.")
        page.value("document.getElementById('m1').focus()")
        page.press("ArrowLeft", 37)
        assert page.value(VISIBLE)[0].startswith(f"{first} MB sent.")


@pytest.mark.parametrize("dark", [False, True])
def test_it_follows_the_colour_scheme_of_the_reader(
    browser: Browser, report_of: Report, dark: bool
) -> None:
    with browser.page(report_of("one"), 1280, dark) as page:
        paper, ink = page.value(BRIGHTNESS)
        assert (paper < 0.15 and ink > 0.85) if dark else (paper > 0.85 and ink < 0.15)


def test_print_is_dark_on_white_whatever_the_screen(browser: Browser, report_of: Report) -> None:
    with browser.page(report_of("one"), 800, dark=True, media="print") as page:
        paper, ink = page.value(BRIGHTNESS)
        assert paper > 0.85 and ink < 0.15
