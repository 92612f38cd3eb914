"""A pause between steps is described, and gets a verdict only when a signal ends it."""

from distroml.launcher.story.stalls import Stalls

VERDICT = {"kind": "hang", "ranks": [1], "summary": "rank 1 hangs", "evidence": ["Rank 1: here"]}
STILL = {"stacks": [{}], "position": "a", "if_stalled": VERDICT, "is_computing": False}
BUSY = STILL | {"is_computing": True}


def told(stalls, steps, taken):
    """Return the text at each time that has any, given the job's step at these times."""
    said = {
        at_s: stalls.about(
            {"status": "RUNNING", "generation": 1, "step": step, "spec": {}}, at_s, lambda: taken
        )
        for at_s, step in steps.items()
    }
    return {at_s: " ".join(" ".join(lines).split()) for at_s, lines in said.items() if lines}


def test_ranks_that_stand_still_are_described_once_and_without_a_verdict():
    said = told(Stalls(86), {0: 0, 9: 7, 68: 7, 70: 7, 73: 7, 900: 7}, STILL)
    assert [*said] == [73]
    assert said[73].startswith("no step since step 7, 1 min 4 s ago. That may be harmless")
    assert said[73].endswith("Rank 1: here To restart after such a pause, set --hang-limit.")
    assert "hangs" not in said[73]


def test_ranks_that_enter_further_collectives_at_the_same_line_do_not_stand_still():
    stalls = Stalls(86)
    told(stalls, {0: 0, 9: 7, 70: 7}, STILL)
    assert told(stalls, {73: 7}, STILL | {"position": "b"}) == {73: "no step since step 7, 1 min 4 s ago"}  # fmt: skip


def test_the_end_of_a_pause_that_was_told_is_told_too():
    said = told(Stalls(86), {0: 0, 9: 7, 70: 7, 73: 7, 89: 8, 90: 9}, STILL)
    assert ([*said], said[89]) == ([73, 89], "the pause has ended after 1 min 20 s")


def test_a_pause_like_an_earlier_one_is_not_told():
    steps = {0: 0, 1: 7, 90: 8, 200: 8, 203: 8, 400: 8, 403: 8}
    assert [*told(Stalls(86), steps, STILL)] == [403]


def test_ranks_at_work_get_one_line_and_their_places_only_much_later():
    said = told(Stalls(86), {0: 0, 1: 7} | dict.fromkeys((61, 121, 241, 999), 7), BUSY)
    assert [*said] == [61, 241]
    assert said[61].endswith("the ranks are still at work")


def test_before_the_first_step_only_ranks_that_stand_still_are_told():
    steps = dict.fromkeys((0, 60, 63, 500, 5000), 0)
    assert told(Stalls(86), steps, BUSY) == {}
    assert told(Stalls(86), steps, STILL)[63].startswith("no step in the 1 min 3 s since the start")


def test_a_signal_brings_the_verdict_only_after_a_long_pause_without_work():
    stalls = Stalls(86)
    told(stalls, {0: 0, 10: 7}, None)
    assert stalls.at_signal(20, lambda: STILL) == []
    assert stalls.at_signal(40, lambda: None) == []
    assert (
        stalls.at_signal(40, lambda: STILL)[0]
        == "no step since step 7, 30 s ago. Unless such a pause is normal, rank 1 hangs"
    )
    assert " ".join(stalls.closing).endswith("hangs")
    assert "hang" not in " ".join(stalls.at_signal(40, lambda: BUSY))


def test_a_script_without_steps_gets_a_verdict_only_if_it_was_seen_there_before():
    stalls = Stalls(86)
    told(stalls, {0: 0}, None)
    assert stalls.at_signal(30, lambda: BUSY) == []
    assert "may be harmless" in " ".join(" ".join(stalls.at_signal(30, lambda: STILL)).split())
    told(stalls, {60: 0}, STILL)
    assert "hangs" in " ".join(stalls.at_signal(70, lambda: STILL))
