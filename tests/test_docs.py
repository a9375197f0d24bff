"""Every code block of the docs and of the examples' READMEs runs, or says why it does not."""

from __future__ import annotations

import re
import shutil
import sys
import time
import tomllib
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.version import Version

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.reachability import Unreachable, pairs_table
from harness.local_processes import LocalError
from support.browser import CHROMIUM, Browser
from support.code_blocks import blocks_of
from support.needs_nginx import require_nginx
from support.pages import follow, missing_line
from support.source_tree import ROOT

DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*DOCS, *sorted((ROOT / "examples").glob("**/README.md"))]
PAGES += [ROOT / "README.md", ROOT / "CONTRIBUTING.md"]

DEPLOYS = ROOT / "docs" / "deploy.md"
"""The one page that starts SuperNodes; see integration/conftest.py for its group."""

RUN = {"python", "sh"}
SHOWN = {"text", "diff", "toml", "json", "csv", "yaml"}


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def group_of(page: Path) -> str:
    return "sites" if page == DEPLOYS else name_of(page)


def has_code(page: Path) -> bool:
    return any(block.language in RUN and not block.why_not for block in blocks_of(page))


def test_every_block_is_of_a_kind_that_is_run_or_shown() -> None:
    blocks = [block for page in PAGES for block in blocks_of(page) if not block.why_not]
    others = [block for block in blocks if block.language not in RUN | SHOWN]
    assert [(name_of(block.path), block.line, block.language) for block in others] == []


PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
MODULES = {"scikit-learn": "sklearn", "flwr[simulation]": "ray", "flwr[dp]": "dp_accounting"}
"""Requirement -> the module that it brings, if that has another name."""
INDIRECT_USES = {
    r"to_pandas\(": "pandas",
    r"--torch|torch_state_dict|safetensors\.torch": "torch",
    r"--ray|ShardedGrid\(|num-supernodes=": "ray",
    r"LocalDpMod\(": "dp_accounting",
    r"tensorboard=True": "tensorboardX",
    r"--metrics ": "prometheus_client",
}
"""Code that needs a module without importing it -> that module."""


def modules_from(requirement: Requirement) -> set[str]:
    """Return the modules that a requirement installs, as far as this project declares them."""
    names = [requirement.name, *(f"{requirement.name}[{extra}]" for extra in requirement.extras)]
    modules = {MODULES.get(name, name.replace("-", "_")) for name in names}
    if requirement.name != PROJECT["name"]:
        return modules
    extras = (PROJECT["optional-dependencies"][extra] for extra in requirement.extras)
    inner = (Requirement(text) for group in (PROJECT["dependencies"], *extras) for text in group)
    return modules.union(*map(modules_from, inner))


def uninstalled(page: Path) -> set[str]:
    """Return the modules that a page's code uses before the page says how to install them."""
    lines, lacking = page.read_text().splitlines(), set()
    blocks = blocks_of(page)
    known = modules_from(Requirement(PROJECT["name"])) | sys.stdlib_module_names | {"my_app"}
    known |= {Path(block.title).parts[0].removesuffix(".py") for block in blocks if block.title}
    if page not in DOCS:
        known |= {path.parent.name for path in page.parent.rglob("*.py")}
    for block in (block for block in blocks if block.language in RUN | {"diff"}):
        text = "\n".join([*lines[: block.line], block.code])
        words = " ".join(re.findall(r"pip install ([^`\n]*)", text))
        words = re.sub(r'(?<=")[./]+(flwr-gossip)?(?=\[)', PROJECT["name"], words)
        for word in re.findall(r"(?<![^\s\"])[a-z][\w-]*(?:\[[\w,]+\])?", words):
            known |= modules_from(Requirement(word))
        imports = re.findall(r"(?m)^[+ ]*(?:import (\w+)|from (\w+)[\w.]* import)", block.code)
        used = {
            module for pattern, module in INDIRECT_USES.items() if re.search(pattern, block.code)
        }
        lacking |= used.union(map("".join, imports)) - known
    return lacking


def test_a_page_says_what_to_install_before_its_code_needs_it() -> None:
    assert {name_of(page): lacking for page in PAGES if (lacking := uninstalled(page))} == {}


def test_an_installation_after_the_code_is_too_late(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    code = "import numpy\nimport torch\nfrom sklearn import svm\nresult.to_pandas()"
    page.write_text(f'`pip install ".[torch]"`\n```python\n{code}\n```\n`pip install pandas`\n')
    assert uninstalled(page) == {"sklearn", "pandas"}


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, id=name_of(page), marks=pytest.mark.xdist_group(group_of(page)))
        for page in PAGES
        if has_code(page)
    ],
)
def test_a_page_runs_and_prints_what_it_shows(page: Path, tmp_path: Path) -> None:
    if page == DEPLOYS:
        require_nginx()
    if page.name == "security.md" and Version(version("flwr")) < Version("1.39"):
        pytest.skip("the page needs Flower 1.39")
    if page not in DOCS and page != ROOT / "README.md":  # their commands are for a clone
        shutil.copytree(ROOT / "examples", tmp_path / "examples")
    problems = follow(blocks_of(page), tmp_path)
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    "shown, missing",
    [
        ("12 nodes\n...\naccuracy 93.5% after ...", ""),
        ("2 nodes", "2 nodes"),
        ("accuracy 93.7% after ...", "accuracy 93.7% after ..."),
        ("... 1.5 s\n12 nodes", "12 nodes"),
        ("1.4 s", "1.4 s"),
    ],
)
def test_output_is_compared_by_its_numbers_and_order(shown: str, missing: str) -> None:
    assert missing_line(shown, "INFO :   12  nodes\naccuracy 93.4% after 1.5 s\n") == missing


def test_a_page_gets_no_name_that_it_does_not_define(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("```python\nx = 1\n```\n```python\nprint(x, grid)\n```\n")
    with pytest.raises(LocalError, match="name 'grid' is not defined"):
        follow(blocks_of(page), tmp_path)


def test_the_comparison_of_four_methods_has_at_most_30_lines() -> None:
    blocks = blocks_of(ROOT / "docs/topologies.md")
    (code,) = (block.code for block in blocks if "plot_histories(" in block.code)
    assert len(code.splitlines()) <= 30


def test_the_targets_of_make_exist() -> None:
    commands = [one for page in PAGES for block in blocks_of(page) for one in block.commands]
    shown = {command.split()[1] for command in commands if command.startswith("make ")}
    targets = set(re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text()))
    assert {"demo", "test"} <= shown <= targets


def test_the_table_of_pairs_is_the_one_logged() -> None:
    blocks = blocks_of(ROOT / "docs/failures.md")
    (table,) = (block.code for block in blocks if "pairs cannot" in block.code)
    closed = "nobody listens on port 9400 of 10.0.0.4"
    wrong = "wrong host name: its certificate is not for 10.0.0.3"
    pairs = [
        Unreachable(0, 2, "10.0.0.4:9400", "refused", closed),
        Unreachable(2, 1, "10.0.0.3:9400", "certificate", wrong),
    ]
    assert table.splitlines()[1:] == pairs_table(pairs, num_probed=6)


def test_the_topologies_are_those_that_exist() -> None:
    text = (ROOT / "docs/reference/algorithms.md").read_text()
    listed = re.findall(r"^\| `([a-zA-Z:,=-]+)` \|", text, flags=re.MULTILINE)
    assert sorted(listed) == sorted(topologies.SPECS)


def test_every_page_is_in_the_navigation() -> None:
    shown = re.findall(r": ([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert {ROOT / "docs" / page for page in shown} == set(DOCS)


def anchors(page: Path) -> set[str]:
    """Return the names by which links refer to the headings of a page."""
    titles = re.findall(r"(?m)^#+ (.*)", page.read_text())
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


OTHER_PAGES = ["CHANGELOG.md", "benchmarks/README.md", "tests/security_claims.md"]


@pytest.mark.slow
@pytest.mark.parametrize("page", [*PAGES, *(ROOT / one for one in OTHER_PAGES)], ids=name_of)
def test_links_and_pictures_are_there(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    for target, anchor in re.findall(r"\]\((?!http)([^)#\s]*)#?([^)\s]*)", text):
        linked = page.parent / target if target else page
        assert linked.exists(), target
        assert not anchor or anchor in anchors(linked), f"{target}#{anchor}"
    # mkdocs accepts a link to a file outside the site only as HTML.
    for target in re.findall(r'<a href="(?!http)([^"]+)"', text):
        assert (page.parent / target).exists(), target
    for path in re.findall(r"`((?:examples|benchmarks|tests|docs)/[\w./-]+)`", text):
        assert (ROOT / path).exists(), path


def public_names() -> list[str]:
    """Return the names that users import, with the module from which they do."""
    modules = ["strategies", "clients", "server_free.topologies", "server_free.schedules"]
    modules += ["server_free.theory", "server_free.simulation", "server_free.errors"]
    full = [import_module(f"flwr_gossip.{module}") for module in modules]
    return [f"{module.__name__}.{name}" for module in full for name in module.__all__]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the site, built without warnings."""
    tmp_path = tmp_path_factory.mktemp("site")
    build = pytest.importorskip("mkdocs.commands.build")
    config = pytest.importorskip("mkdocs.config")
    pytest.importorskip("mkdocstrings_handlers.python")
    package = tmp_path / "sources" / "flwr_gossip"
    package.mkdir(parents=True)
    own = ("src/flwr_gossip/__init__.py", "src/flwr_gossip/addons", "src/flwr_gossip/tools")
    for source in ("clients", "server_free", "strategies", *own):
        (package / Path(source).name).symlink_to(ROOT / source)
    settings = yaml.safe_load((ROOT / "mkdocs.yml").read_text())
    handler = settings["plugins"][-1]["mkdocstrings"]["handlers"]["python"]
    handler["paths"] = [str(package.parent)]
    site = tmp_path / "site"
    build.build(
        config.load_config(
            str(ROOT / "mkdocs.yml"), plugins=settings["plugins"], site_dir=str(site)
        )
    )
    return site


@pytest.mark.slow
def test_the_reference_has_all_public_names(site: Path) -> None:
    reference = "".join(page.read_text() for page in (site / "reference").iterdir())
    assert "fraction_evaluate" in reference
    assert ":class:" not in reference
    missing = [name for name in public_names() if f'id="{name}"' not in reference]
    assert missing == []
    assert "--max-memory" in (site / "reference" / "command-line.html").read_text()


@pytest.mark.slow
def test_pages_load_nothing_from_elsewhere(site: Path) -> None:
    for page in site.rglob("*.html"):
        assert not re.search(r'<(script|link|img)[^>]* (src|href)="http', page.read_text())


@pytest.mark.skipif(CHROMIUM is None, reason="needs a chromium on PATH")
@pytest.mark.slow
def test_the_search_works_in_a_folder(site: Path, tmp_path: Path) -> None:
    type_a_word = """(() => {
      const input = document.querySelector('[data-md-component=search-query]')
      input.focus()
      input.value = 'momentum'
      input.dispatchEvent(new KeyboardEvent('keyup', {bubbles: true}))
    })()"""
    found = "document.querySelectorAll('.md-search-result__item').length"
    with Browser(tmp_path) as browser, browser.page(site / "index.html", 1280) as page:
        deadline = time.monotonic() + 100.0
        while not page.value(found) and time.monotonic() < deadline:
            page.value(type_a_word)
            time.sleep(0.5)
        assert page.value(found)
        assert page.complaints() == []
