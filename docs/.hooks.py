"""Hooks for mkdocs: the docstrings of details.md, and the markup of docstrings."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
SOURCE_FILE = re.compile(r"^`([\w/]+\.py)`$", re.MULTILINE)
ROLE = re.compile(r":(?:class|func|attr|meth|mod|data|exc):(?=\s*<code)")
EXAMPLE = re.compile(r"<p>::</p>\n?|(?<=:):(?=</p>)")


def with_docstring(line: re.Match[str]) -> str:
    """Return a line that names a source file, followed by that file's docstring."""
    module = ast.parse((ROOT / line[1]).read_text("utf-8"))
    return f"{line[0]}\n\n{ast.get_docstring(module)}"


def on_page_markdown(markdown: str, page: object, **_: object) -> str:
    """Add the docstrings with rules to their page."""
    if str(page.file.src_uri).endswith("details.md"):
        return SOURCE_FILE.sub(with_docstring, markdown)
    return markdown


def on_page_content(html: str, **_: object) -> str:
    """Return the page without ``:class:`` before names and ``::`` before examples."""
    return EXAMPLE.sub("", ROLE.sub("", html))
