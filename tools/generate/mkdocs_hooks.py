"""MkDocs hooks that publish files from outside ``docs/`` on the documentation site.

Pages link to files such as ``DESIGN.md`` and ``examples/team.py`` by their paths in the repository, so that
the links work in plain Markdown. These hooks add such files to the site under ``repository/``, and rewrite
the links to match.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
PUBLISHED = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "DESIGN.md",
    "SECURITY.md",
    "examples/*.py",
    "peers/README.md",
    "peers/examples/*.toml",
    "peers/monitoring/dashboard.json",
)
PREFIX = "repository/"
RELATIVE_LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+(?=[)#])")


def site_path(repository_path: str) -> str:
    """Return the path that a file of the repository has among the site's sources."""
    if repository_path.startswith("docs/"):
        return repository_path.removeprefix("docs/")
    return PREFIX + repository_path.removesuffix(".md") + ".md"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the published files. A file that is not Markdown becomes a page with one code block."""
    for pattern in PUBLISHED:
        for path in sorted(ROOT.glob(pattern)):
            name = path.relative_to(ROOT).as_posix()
            content = path.read_text()
            if path.suffix != ".md":
                content = f"# {name}\n\n````{path.suffix[1:]}\n{content}````\n"
            files.append(File.generated(config, site_path(name), content=content))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrite the page's relative links from repository paths to site paths."""
    source = page.file.src_uri
    repository_path = source.removeprefix(PREFIX) if source.startswith(PREFIX) else f"docs/{source}"

    def rewrite(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(repository_path), link[0]))
        return posixpath.relpath(site_path(target), posixpath.dirname(source) or ".")

    return RELATIVE_LINK.sub(rewrite, markdown)
