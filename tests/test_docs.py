"""What the documents and the examples say is what the code does, and they leave nothing out."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from distroml.cli.specfile import read_spec
from distroml.spec import convert_spec
from docs._sphinx.markdown import anchors

ROOT = Path(__file__).parent.parent
BESIDE_CODE = (
    ROOT / "dashboard" / "README.md",
    *sorted(
        path for top in ("chaos", "distroml", "tests") for path in (ROOT / top).rglob("README.md")
    ),
)
DOCUMENTS = (
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *BESIDE_CODE,
)
EXAMPLES = sorted(
    path for path in (ROOT / "examples").iterdir() if path.suffix in (".json", ".yaml", ".toml")
)


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_example_specs_are_valid(path: Path) -> None:
    convert_spec(read_spec(str(path)))


@pytest.mark.parametrize("page", ["README.md", "docs/tutorial.md", "docs/cluster/start.md"])
def test_examples_that_newcomers_are_shown_exist(page: str) -> None:
    for name in re.findall(r"examples/([\w.]+\.(?:json|yaml|toml))", (ROOT / page).read_text()):
        assert (ROOT / "examples" / name).is_file()


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_somewhere(document: Path) -> None:
    for target in re.findall(r"\]\(([^)]+)", _prose(document)):
        if "://" in target:
            continue
        path, _, heading = target.partition("#")
        found = (document.parent / path) if path else document
        assert found.exists(), target
        if heading:
            assert heading in anchors(found.read_text()), target


def test_every_page_is_in_the_index_or_in_an_overview() -> None:
    index = ROOT / "docs" / "index.md"
    pages = set(index.parent.rglob("*.md"))
    overviews = [page for page in pages if page.with_suffix("").is_dir()]
    linked = {
        (document.parent / target).resolve()
        for document in (index, *overviews)
        for target in re.findall(r"\]\(([^)#]+)", document.read_text())
    }
    assert pages - {index} <= linked


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_files_that_are_named_exist(document: Path) -> None:
    named = re.findall(r"`((?:distroml|tests|chaos|docs|bench)/[\w./-]*)`", document.read_text())
    assert not [path for path in named if not (ROOT / path).exists()]


def test_the_overview_of_the_architecture_has_every_folder_and_no_other() -> None:
    table = _table((ROOT / "docs" / "architecture.md").read_text(), "folder")
    described = {path for row in table.splitlines() for path in re.findall(r"`([\w/]+)/`", row)}
    package = ROOT / "distroml"
    folders = {
        str(found.parent.relative_to(package))
        for pattern in ("*/__init__.py", "runtime/*/__init__.py")
        for found in package.glob(pattern)
    }
    assert described - {"distroml"} == folders - {"runtime"}


def _table(text: str, first: str) -> str:
    """The rows of the table whose first column is headed ``first``."""
    found = re.search(rf"^\| {first} \|.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    assert found, f"there is no table of a {first}"
    return found.group(1)


def _prose(document: Path) -> str:
    return re.sub(r"```.*?```", "", document.read_text(), flags=re.DOTALL)
