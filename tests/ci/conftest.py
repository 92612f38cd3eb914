from __future__ import annotations

import textwrap

import pytest


@pytest.fixture
def write(tmp_path, pytestconfig, monkeypatch):
    """Make ``tmp_path`` a project that has our plugins and a record of its own. Return a function that adds files."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "build/cache"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.suite.record,tests.suite.skips,tests.suite.tiers")
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))

    def write(files: dict[str, str]) -> None:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(textwrap.dedent(text))

    write({"pytest.ini": "", ".gitignore": "build/"})
    return write
