"""A launcher reports only conditions that last, and nothing twice."""

from distroml.launcher.story.notices import Notices


def test_only_a_lasting_suspension_is_reported():
    notices, seen = Notices("here"), {0: [7], 1: [], 10: [7], 20: [7], 30: [7]}
    assert [at_s for at_s, pids in seen.items() if notices.about_suspended(pids, at_s)] == [20]


def test_a_lasting_wait_is_reported_once_and_in_the_users_words():
    notices = Notices("here")
    job = {"status": "RECOVERING", "generation": 2, "reason": "generation 1: node local is full"}
    said = [notices.about_wait(job, at_s) for at_s in (0, 1, 10, 20)]
    assert said == [[], [], ["the run is recovering: host here is full"], []]
