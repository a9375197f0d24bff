"""Find the code blocks of a Markdown file, and the comments that tell the tests about them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

FENCE = re.compile(
    r"(?P<comments>(?:^ *<!-- [^\n]* -->\n+)*)"
    r"^(?P<indent> *)```(?P<language>\w*)(?P<attributes>[^\n]*)\n(?P<code>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class Block:
    """A code block. ``marks`` has NAME -> TEXT for each ``<!-- NAME: TEXT -->`` above it."""

    path: Path
    line: int
    language: str
    code: str
    title: str
    marks: dict[str, str]

    @property
    def why_not(self) -> str:
        """The reason why the block is not run, or "" if it is."""
        return self.marks.get("no-run", "")

    @property
    def commands(self) -> list[str]:
        """The commands of a shell block, without comments, one line each."""
        lines = self.code.replace("\\\n", " ").splitlines()
        stripped = (re.sub(r"(^|\s+)#.*", "", line).strip() for line in lines)
        return [" ".join(line.split()) for line in stripped if line]


def blocks_of(path: Path) -> list[Block]:
    """Return the code blocks of a file, in order."""
    text = path.read_text()
    return [
        Block(
            path,
            text[: found.start("code")].count("\n"),
            found["language"],
            re.sub(rf"(?m)^{found['indent']}", "", found["code"]),
            "".join(re.findall(r'title="([^"]*)"', found["attributes"])),
            dict(re.findall(r"<!-- ([a-z-]+)(?:: (.*))? -->", found["comments"])),
        )
        for found in FENCE.finditer(text)
    ]
