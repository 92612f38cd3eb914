"""Pauses double up to their limit."""

from __future__ import annotations

from distroml.common.backoff import Backoff


def test_pauses_double_up_to_the_limit() -> None:
    backoff = Backoff(first_s=0.5, limit_s=5.0)
    pauses = [backoff.pause_s(failures) for failures in range(1, 7)]
    assert pauses == [0.5, 1.0, 2.0, 4.0, 5.0, 5.0]
    assert [backoff.after(pause_s) for pause_s in pauses[:-1]] == pauses[1:]


def test_a_long_outage_does_not_overflow() -> None:
    assert Backoff(first_s=0.001, limit_s=600.0).pause_s(10**6) == 600.0
