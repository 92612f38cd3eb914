"""Where a node finds secrets, and what is said of one that it cannot use."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.errors import ConfigError, InvalidSpec
from distroml.node.config.checked import load
from distroml.node.config.sources import unknown_variables
from distroml.runtime.workspace.secrets import (
    MAX_SECRET_BYTES,
    directory_of,
    look_up,
    look_up_for,
    secrets_of,
)
from tests.runtime.workspace.environments.plans import plan_of


def test_files_are_read_as_they_are_mounted_and_saved(tmp_path: Path) -> None:
    (tmp_path / "..data").mkdir()
    (tmp_path / "..data/hf-token").write_text("linked")
    (tmp_path / "hf-token").symlink_to("..data/hf-token")
    (tmp_path / "db_password").write_text(" pä ss\r\n", encoding="utf-8-sig")
    (tmp_path / "KEY").write_text("two\nlines\n")
    wanted = {"HF_TOKEN": "linked", "DB_PASSWORD": " pä ss", "KEY": "two\nlines\n"}
    assert look_up(tmp_path, wanted, {}) == wanted
    assert set(look_up(tmp_path, None, {}).values()) == set(wanted.values())


def test_a_variable_counts_more_than_a_file_and_is_no_misspelt_setting(tmp_path: Path) -> None:
    (tmp_path / "TOKEN").write_text("file")
    environ = {"\ufeffDISTROML_SECRET_TOKEN": "variable\r", "HOME": "no secret"}
    assert look_up(tmp_path, ["TOKEN", "HOME"], environ) == {"TOKEN": "variable"}
    assert unknown_variables(environ) == []


@pytest.mark.parametrize(
    ("told", "content"),
    [("is empty", b"\n"), ("is not text", b"\x80abc"), ("has more", b"x" * (MAX_SECRET_BYTES + 1))],
    ids=["empty", "binary", "large"],
)
def test_a_file_that_cannot_be_a_variable_is_named(
    tmp_path: Path, told: str, content: bytes
) -> None:
    (tmp_path / "TOKEN").write_bytes(content)
    assert look_up(tmp_path, ["TOKEN"], {}) == {}
    with pytest.raises(InvalidSpec, match=f"node 'a' cannot use its secret TOKEN: it {told}"):
        secrets_of(plan_of(tmp_path, secrets=("TOKEN",)))


@pytest.mark.parametrize(
    ("project", "found"),
    [("default", {"A": "top", "B": "variable"}), ("vision", {"A": "own"}), ("speech", {})],
)
def test_a_project_has_its_own_only(tmp_path: Path, project: str, found: dict[str, str]) -> None:
    (tmp_path / "projects/vision").mkdir(parents=True)
    (tmp_path / "projects/vision/A").write_text("own")
    (tmp_path / "A").write_text("top")
    plan = plan_of(directory_of(tmp_path, project), project=project, secrets=("A", "B", "PROJECTS"))
    assert look_up_for(plan, {"DISTROML_SECRET_B": "variable"}) == found


def test_a_node_does_not_start_with_a_directory_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"secrets_dir .* is not a directory"):
        load(["--data-dir", str(tmp_path), "--secrets-dir", str(tmp_path / "absent")], {})
