"""The generated references leave nothing out, and the first pages name only what they list."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from docs._sphinx.markdown import docstring, escaped, table
from docs._sphinx.references import REFERENCES, reference

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]


def _recorded(name: str) -> dict[str, Any]:
    return json.loads((ROOT / "tests" / "compat" / "recorded" / f"{name}.json").read_text())


@pytest.mark.parametrize("name", REFERENCES)
def test_each_reference_has_its_page(name: str) -> None:
    assert f"<!-- generated: {name} -->" in (ROOT / "docs" / "reference" / f"{name}.md").read_text()


def test_every_public_python_name_is_listed() -> None:
    listed, parent = set(), ""
    for fence, name in re.findall(r"^(`+)\{py:\w+\} ([\w.]+)", reference("python"), re.MULTILINE):
        if len(fence) == 5:
            parent = name
            listed.add(name)
        else:
            listed.add(f"{parent}.{name}")
    assert {name.replace("()", "") for name in _recorded("python")} <= listed


def test_every_command_is_listed_with_its_options() -> None:
    parts = re.split(r"^#+ (.+)$", reference("commands"), flags=re.MULTILINE)
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))
    for command, schema in _recorded("commands").items():
        if command.startswith("distroml "):
            options = [one for one in schema["properties"] if one.startswith("-")]
            assert not [one for one in options if f"`{one}`" not in sections[command]], command


def test_every_setting_is_listed() -> None:
    flags = {setting["flag"] for setting in _recorded("settings").values()}
    assert flags <= set(re.findall(r"^\| `(\S+)`", reference("node-settings"), re.MULTILINE))


def test_every_job_field_is_listed() -> None:
    fields = {name for name in _recorded("specification") if " " not in name}
    assert fields <= set(re.findall(r"^\| `(\w+)", reference("job-fields"), re.MULTILINE))


def test_every_endpoint_is_listed() -> None:
    requests = set(_recorded("api")["operations"])
    assert requests <= set(re.findall(r"^### `(.+)`", reference("endpoints"), re.MULTILINE))


@pytest.mark.parametrize("page", ["README.md", "docs/tutorial.md", "docs/cluster/start.md"])
def test_the_first_pages_name_commands_and_flags_that_exist(page: str) -> None:
    text = (ROOT / page).read_text()
    known = reference("commands") + reference("node-settings")
    for command in re.findall(r"\bdistroml [a-z]+", text):
        assert f"## {command}\n" in known
    for flag in re.findall(r"(?<![\w-])--[a-z][a-z-]+", re.sub(r"train\.py.*", "", text)):
        assert f"`{flag}`" in known or f" {flag} " in reference("launcher")


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= 900


def test_help_text_is_not_taken_for_markup() -> None:
    assert escaped("*.py in <dir>, ``a_b``") == r"\*.py in \<dir>, ``a_b``"
    assert table(("a", "b"), [("x|y\nz", "")]) == "| a |\n| --- |\n| x\\|y z |"
    assert docstring(">>> f(a_b)") == "```pycon\n>>> f(a_b)\n```"
    assert docstring("Args:\n    name: of it.") == "Args:\n\n- `name`: of it."
