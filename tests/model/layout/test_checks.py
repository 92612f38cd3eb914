import pytest

from distroml.model.layout.checks import Check, Fallback, fallback_after


@pytest.mark.parametrize(
    ("check", "facts", "expected"),
    [
        (Check.FIRST_STEP, {"is_warm": True}, Fallback.SNAPSHOT),
        (Check.FIRST_STEP, {}, Fallback.NONE),
        (Check.REPLAY, {}, Fallback.OWN_CHECKPOINT),
        (Check.REPLAY, {"has_save": False}, Fallback.SNAPSHOT),
        (Check.RANKS, {"has_save": False}, Fallback.OWN_CHECKPOINT),
        (Check.LOADER, {}, Fallback.OWN_CHECKPOINT),
        (Check.LOADER, {"is_marked": True}, Fallback.NONE),
        (Check.LOADER, {"is_edited": True}, Fallback.NONE),
    ],
)
def test_a_difference_leads_to_a_source_that_lacks_its_cause(check, facts, expected):
    assert fallback_after(check, **facts) is expected
