"""What the documents and the examples say is what the code does, and they leave nothing out."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from cyclopts import App

from distroml.cli.commands.certs import certs
from distroml.cli.commands.checkpoints import checkpoint
from distroml.cli.main import _GROUPS
from distroml.cli.specfile import read_spec
from distroml.http.app import ROUTES
from distroml.node.config.settings import build_parser
from distroml.spec import convert_spec

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()
COMMAND_LINE = (ROOT / "docs" / "reference" / "command-line.md").read_text()
API = (ROOT / "docs" / "reference" / "api.md").read_text()
DOCUMENTS = (ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md")))
EXAMPLES = sorted(
    path for path in (ROOT / "examples").iterdir() if path.suffix in (".json", ".yaml", ".toml")
)


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_example_specs_are_valid(path: Path) -> None:
    convert_spec(read_spec(str(path)))


def test_example_specs_named_in_the_readme_exist() -> None:
    for name in re.findall(r"examples/([\w.]+\.(?:json|yaml|toml))", README):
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
            assert heading in _anchors(found), target


def test_every_page_is_in_the_readme_or_in_an_overview() -> None:
    overviews = [
        ROOT / "docs" / f"{name}.md"
        for name in (
            "architecture",
            "datasets",
            "deploy",
            "operations",
            "scripts",
            "strategies",
            "training",
        )
    ]
    linked = {
        (document.parent / target).resolve()
        for document in (ROOT / "README.md", *overviews)
        for target in re.findall(r"\]\(([^)#]+)", document.read_text())
    }
    assert set((ROOT / "docs").rglob("*.md")) <= linked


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


def test_flags_of_the_node_named_in_the_readme_exist() -> None:
    known = {word.strip("[],()") for word in build_parser().format_help().split()}
    of_submit = {"--code", "--follow", "--lr", "--set", "--workers"}
    of_teams = {"--ca-file", "--expires", "--project", "--storage"}
    of_others = of_submit | of_teams | {"--format", "--include"}
    for flag in set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", README)) - of_others:
        assert flag in known, flag


def test_the_readme_names_commands_that_exist() -> None:
    assert set(re.findall(r"\bdistroml ([a-z]+) ", README)) <= _commands()


def test_every_command_is_described_and_no_other() -> None:
    described = set(re.findall(r"`distroml ([a-z]+)", _table(COMMAND_LINE, "command")))
    assert described == _commands()


@pytest.mark.parametrize("app", [checkpoint, certs], ids=lambda app: app.name[0])
def test_every_command_of_a_group_is_described_and_no_other(app: App) -> None:
    found = re.search(rf"`distroml {app.name[0]} ([a-z|\\]+)`", COMMAND_LINE)
    assert found
    described = set(found.group(1).replace("\\", "").split("|"))
    assert described == {name for name in app if not name.startswith("-")}


def test_every_route_is_described_and_no_other() -> None:
    described = re.findall(r"`(GET|POST|PUT|PATCH|DELETE) (/[^`?]*)`", _table(API, "request"))
    served = {(route.method, route.path.replace("{job_id}", "{id}")) for route in ROUTES}
    assert set(described) == served


def _commands() -> set[str]:
    return {name.partition(":")[2] for group in _GROUPS.values() for name in group}


def _table(text: str, first: str) -> str:
    """The rows of the table whose first column is headed ``first``."""
    found = re.search(rf"^\| {first} \|.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    assert found, f"there is no table of a {first}"
    return found.group(1)


def _prose(document: Path) -> str:
    return re.sub(r"```.*?```", "", document.read_text(), flags=re.DOTALL)


def _anchors(document: Path) -> set[str]:
    """The names under which GitHub links the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", _prose(document), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", one.lower()).replace(" ", "-") for one in headings}
