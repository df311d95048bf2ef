"""The settings of Sphinx for `make docs`.

The site is built from the root of the repository, so the links that work there work in the site.
Its navigation is the list of pages in `index.md`.
"""

import posixpath
import re
from pathlib import Path
from typing import Any

project = html_title = "ringkv"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md"]
exclude_patterns = [".*", "build", "dist", "var"]
myst_heading_anchors = 4
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Pygments fails on quotes over several lines
html_theme = "furo"
html_show_copyright = False
html_use_index = False


def add_navigation(_app: Any, page: str, source: list[str]) -> None:
    """Give the README the sections of the manual's index, and two index pages their subpages."""
    sections = []
    if page == root_doc:
        sections.append(["docs/index"])
        index = Path(__file__).with_name("index.md").read_text("utf-8")
        for section in index.split("\n## ")[1:]:
            pages = re.findall(r"\[([^]]+)\]\(([^)#]+)\.md\)", section)
            entries = [f"{text} <{posixpath.normpath(f'docs/{path}')}>" for text, path in pages]
            sections.append([f":caption: {section.splitlines()[0]}", *entries])
    elif page == "docs/benchmarks":
        sections.append([":glob:", "benchmarks/*"])
    elif page == "docs/reference/api":
        sections.append(re.findall(r"\]\((api/[\w-]+)\.md\)", source[0]))
    for lines in sections:
        source[0] += "\n".join(["", "```{toctree}", ":hidden:", *lines, "```", ""])


def setup(app: Any) -> None:
    """Sphinx calls this."""
    app.connect("source-read", add_navigation)
