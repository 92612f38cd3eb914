import pytest

from distroml.runtime.script.inside import log


@pytest.fixture
def risks(monkeypatch):
    """The reasons that loaders report for which a failure would restart the script."""
    told = []
    monkeypatch.setattr(log, "at_risk", lambda _, risk: risk and told.append(risk.reason))
    return told
