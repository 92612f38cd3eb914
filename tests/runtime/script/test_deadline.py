"""A script that is asked to end can read how long it has."""

from distroml.runtime.script.inside import deadline


def test_time_left_never_exceeds_the_announced_time(tmp_path, monkeypatch):
    monkeypatch.setenv(deadline.VARIABLE, str(tmp_path / "deadline"))
    monkeypatch.setattr(deadline.time, "time", lambda: 1000.0)
    deadline.announce(tmp_path / "deadline", 10.09)
    assert 9.9 < deadline.time_left() <= 10.09
