"""``make docs`` builds a searchable site without a network, and fails on a broken link."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DOCS = Path(__file__).parents[2] / "docs"


def _build(source: Path, site: Path) -> subprocess.CompletedProcess[str]:
    options = ["--quiet", "--fail-on-warning", "--conf-dir", str(DOCS)]
    return subprocess.run(
        [sys.executable, "-m", "sphinx", *options, str(source), str(site)],
        env=os.environ | {"NO_COLOR": "1"},
        capture_output=True,
        text=True,
        timeout=800,
    )


def test_the_manual_builds_and_is_searchable_offline(tmp_path: Path) -> None:
    done = _build(DOCS, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "CheckpointManager" in (tmp_path / "searchindex.js").read_text()
    index = (tmp_path / "index.html").read_text()
    assert not re.search(r'<(script|link|img)[^>]+"(https?:)?//', index)
    for page in DOCS.rglob("*.md"):
        if page != DOCS / "index.md":
            assert f'href="{page.relative_to(DOCS).with_suffix(".html")}"' in index


def test_each_broken_link_and_unlisted_page_fails_the_build(tmp_path: Path) -> None:
    good = ["page.md#a-heading", "../README.md#install", "../tool.py", "../examples/"]
    broken = ["absent.md", "page.md#lost", "#nowhere", "../README.md#gone", "../missing.py"]
    source = tmp_path / "docs"
    source.mkdir()
    (tmp_path / "examples").mkdir()
    (tmp_path / "tool.py").touch()
    (tmp_path / "README.md").write_text("# Readme\n\n## Install\n")
    (source / "page.md").write_text("# Page\n\n## A heading\n\n`[code](../no-link)`\n")
    (source / "orphan.md").write_text("# Orphan\n")
    links = " ".join(f"[link]({target})" for target in (*good, *broken))
    (source / "index.md").write_text(f"# Index\n\n{links}\n\n## Group\n\n[page](page.md)\n")

    done = _build(source, tmp_path / "site")

    assert done.returncode != 0
    expected = ["absent", "lost", "nowhere", "gone", "missing", "orphan"]
    assert done.stderr.count("WARNING") == len(expected), done.stderr
    assert not [word for word in expected if word not in done.stderr]
