"""The table of releases is true, what they contain is frozen, and all that follows shares one level and one protocol."""

from __future__ import annotations

import json
import tomllib

import pytest

from distroml import __version__
from distroml.model import levels
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from tests.compat.archives import archive_of, commit_of
from tests.compat.level_contents import RECORD, contents
from tests.compat.releases import LAST, RELEASED, RELEASES
from tests.compat.versions import ROOT, need_package

FIRST_WITH_SAVED_STATES = 18
"""The level of the first release that has ``--state-dir`` and ``distroml report``."""


def test_level_and_worker_protocol_are_at_most_one_above_the_last_release() -> None:
    assert levels.NEWEST - LAST.level in (0, 1)
    assert WORKER_PROTOCOL - LAST.worker_protocol in (0, 1)
    assert list(levels.INTRODUCED) == list(range(levels.FIRST, levels.NEWEST + 1))


def test_a_new_level_or_protocol_has_a_new_version() -> None:
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == __version__
    if LAST.level != levels.NEWEST or LAST.worker_protocol != WORKER_PROTOCOL:
        assert __version__ not in {one.version for one in RELEASES}


def test_released_levels_are_frozen() -> None:
    recorded = json.loads(RECORD.read_text())
    assert recorded["level"] == LAST.level, "run: python -m tests.compat.level_contents"
    assert contents(LAST.level) == recorded["contents"], (
        f"what is new belongs to level {LAST.level + 1}"
    )


def test_nothing_belongs_to_a_level_that_is_not_open() -> None:
    assert contents(levels.NEWEST + 100) == contents(levels.NEWEST)


def test_each_release_has_an_archive() -> None:
    assert [one for one in RELEASED if not archive_of(one).exists()] == []


@pytest.mark.parametrize("folder", ["kept", "records"])
def test_each_release_with_saved_states_has_an_archive_of_them_and_of_records(folder: str) -> None:
    commits = [one.commit for one in RELEASES if one.level >= FIRST_WITH_SAVED_STATES]
    archived = {commit_of(path) for path in (ROOT / "tests/compat" / folder).glob("*.tar.xz")}
    assert [one for one in commits if one not in archived] == []


def test_the_manual_lists_each_release_and_this_version() -> None:
    page = (ROOT / "docs/compatibility.md").read_text()
    for one in RELEASES:
        assert f"{one.commit} | {one.version} | {one.level} | {one.worker_protocol} |" in page
    assert f"| {__version__} | {levels.NEWEST} | {WORKER_PROTOCOL} |" in page


@pytest.mark.integration
@pytest.mark.parametrize("commit", RELEASED)
def test_the_table_agrees_with_the_code_of_a_release(commit: str) -> None:
    release, package = RELEASED[commit], need_package(commit)
    assert (package.level, package.worker_protocol) == (release.level, release.worker_protocol)
    assert (
        f'__version__ = "{release.version}"' in (package.path / "distroml/__init__.py").read_text()
    )
