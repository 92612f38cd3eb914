from __future__ import annotations

import pytest


@pytest.fixture
def run_suite(pytester, monkeypatch):
    """Return a function that runs pytest on the files of ``pytester``, in this process, with only our plugins."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    plugins = ("areas", "budget", "logs", "record", "skips", "tiers")
    monkeypatch.setenv("PYTEST_PLUGINS", ",".join(f"tests.suite.{name}" for name in plugins))
    return pytester.runpytest
