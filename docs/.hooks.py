"""Hooks for mkdocs, which remove the markup of docstrings and attach the old upgrade steps."""

import re
from pathlib import Path

ROLE = re.compile(r":(?:class|func|attr|meth|mod|data|exc):(?=\s*<code)")
EXAMPLE = re.compile(r"<p>::</p>\n?|(?<=:):(?=</p>)")


def on_page_content(html: str, **_: object) -> str:
    """Return the page without ``:class:`` before names and ``::`` before examples."""
    html = html.replace('"../../UPGRADING.md"', '"../UPGRADING.txt"')
    return EXAMPLE.sub("", ROLE.sub("", html))


def on_post_build(config: dict[str, str]) -> None:
    """Copy the steps as text, so that their link also works where the site has no repository."""
    steps = Path(__file__).parents[1] / "UPGRADING.md"
    Path(config["site_dir"], "UPGRADING.txt").write_bytes(steps.read_bytes())
