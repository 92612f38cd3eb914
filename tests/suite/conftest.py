from __future__ import annotations

import pytest


@pytest.fixture
def run_suite(pytester, monkeypatch):
    """Runs pytest on the files of ``pytester``, in this process, with no plugins but ours."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.suite.rotation,tests.suite.skips,tests.suite.tiers")
    return pytester.runpytest
