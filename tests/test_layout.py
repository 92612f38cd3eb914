"""The package stays easy to find one's way in. Its layers are import contracts in pyproject.toml."""

from __future__ import annotations

import ast
import graphlib
import re
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parent.parent
PACKAGE = ROOT / "distroml"
FOLDERS = sorted(one.parent for one in PACKAGE.rglob("__init__.py"))
MAX_ENTRIES = 14
MAX_ENTRIES_ON_TOP = 15
LISTS = {
    "cli/commands",
    "client/calls",
    "consensus/handlers",
    "http/routes",
    "http/views",
    "model/commands",
    "runtime/datasets/formats",
}
"""They have one file for each noun or format, and may be of any length."""


def name_of(folder: Path) -> str:
    return folder.relative_to(PACKAGE).as_posix()


def test_only_lists_have_more_than_14_entries() -> None:
    def entries(folder: Path) -> int:
        modules = [one for one in folder.glob("*.py") if not one.name.startswith("_")]
        return len(modules) + len(list(folder.glob("*/__init__.py")))

    sizes = {name_of(folder): entries(folder) for folder in FOLDERS}
    assert sizes.pop(".") <= MAX_ENTRIES_ON_TOP
    assert {name for name, size in sizes.items() if size > MAX_ENTRIES} == LISTS


def test_each_folder_says_what_belongs_in_it() -> None:
    sources = {name_of(folder): (folder / "__init__.py").read_text() for folder in FOLDERS}
    assert not [name for name, text in sources.items() if not ast.get_docstring(ast.parse(text))]


@pytest.mark.integration
def test_no_import_runs_in_a_circle() -> None:
    """Imports within functions and for type checkers count too. Only the lazy public facade is exempt."""
    graph = grimp.build_graph("distroml", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    imports["distroml"] = set()
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)


def test_docstrings_and_variables_name_their_subject() -> None:
    """A docstring such as "Of one server." needs its context, and a variable ``one`` does not say what it holds."""
    vague = re.compile(r'"""(?:It|Of|Those) .*|for one in .*|lambda one:.*')
    sources = {name_of(path): path.read_text() for path in PACKAGE.rglob("*.py")}
    assert not [(name, line) for name, text in sources.items() for line in vague.findall(text)]


@pytest.mark.parametrize(
    "files", ["bench/**/*.py", "chaos/**/*.py", "tests/**/*.py", "dashboard/src/**/*.ts*"]
)
def test_docstrings_outside_the_package_name_their_subject(files: str) -> None:
    vague = re.compile(r'(?:"""|/\*\* )(?:It|Of|Those) .*')
    written = (path for path in ROOT.glob(files) if not path.name.endswith(".d.ts"))
    assert not [(path, line) for path in written for line in vague.findall(path.read_text())]


def test_the_tests_of_the_package_mirror_its_folders() -> None:
    """``generated`` holds a generator of cases, and the others test what spans several folders."""
    across = {"http/access", "http/conformance"}
    tested = {
        one.parent.relative_to(ROOT / "tests").as_posix().removesuffix("/generated")
        for top in PACKAGE.glob("*/__init__.py")
        for one in (ROOT / "tests" / top.parent.name).rglob("test_*.py")
    }
    assert tested - set(map(name_of, FOLDERS)) == across
