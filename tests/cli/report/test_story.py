"""The terminal tells a job's story in a few lines, and nothing twice."""

import pytest

from distroml.cli.report.story import Story
from distroml.cli.report.verdicts import verdict_lines
from distroml.model.layout.obstacles import NotWarm

JOB = {
    "status": "RUNNING",
    "reason": "",
    "generation": 1,
    "restarts": 0,
    "step": 0,
    "incidents": 0,
    "started_at": "2027-01-01T10:00:00Z",
    "finished_at": None,
    "workers": [],
    "spec": {},
}
KILLED = {"kind": "killed", "summary": "rank 1 on host b was killed", "echoes": [0, 2, 3]}
UNSAVED = {
    "loses": "everything",
    "save_step": None,
    "reason": "it has no save",
    "advice": "wrap its loops; save at intervals",
    "changes": ["wrap its loops", "save at intervals"],
}


def incident(number=1, **changes):
    return {
        "number": number,
        "next_generation": number + 1,
        "reason": f"generation {number}: a kill",
        "cause": {},
        "verdict": KILLED,
        "highest_step": 35,
        "first_step_at": None,
        "resume_step": None,
        "steps_lost": None,
    } | changes


def recovered(number=1):
    resumed = {"first_step_at": "now", "resume_step": 20, "steps_lost": 15}
    return incident(number, **resumed)


def text(messages):
    return " ".join(line.strip() for lines in messages for line in lines)


def begun(job=JOB):
    story = Story("train.py", 100)
    story.about(job, None, 0)
    return story


def test_a_failure_is_told_with_its_cause_its_echoes_and_its_cost():
    story = begun()
    job = JOB | {"generation": 2, "incidents": 1, "step": 20}
    assert story.needs_incidents(job)
    assert story.about(job, [incident()], 1) == [
        [
            "recovering from a failure after step 35: rank 1 on host b was killed",
            "  Connection errors of ranks 0, 2-3 are echoes of this failure, not its cause.",
        ]
    ]
    assert story.needs_incidents(job)
    assert story.needs_timeline([recovered()])
    assert story.about(job, [recovered()], 2, {"failures": [{"number": 1, "lost_s": 7.0}]}) == [
        ["training again from step 20: 15 steps repeated, 7.0 s lost"]
    ]
    assert not story.needs_incidents(job)


def test_a_late_host_skips_the_recoveries_that_are_over():
    job = JOB | {"generation": 4, "incidents": 3}
    incidents = [recovered(1), incident(2), incident(3, highest_step=0, verdict=None)]
    assert Story("", 100).about(job, incidents, 0) == [["recovering from a failure: a kill"]]


def test_neither_growth_nor_a_warning_nor_a_final_failure_is_called_a_recovery():
    incidents = [
        incident(1, verdict={"kind": "planned", "summary": "the run grows"}),
        incident(2, next_generation=None, ends_generation=False),
        incident(3, next_generation=None),
    ]
    told = begun().about(JOB | {"incidents": 3}, incidents, 1)
    assert [lines[0] for lines in told] == ["the run grows", f"warning: {KILLED['summary']}"]


def test_the_cost_of_a_failure_is_told_once_with_one_change_and_again_when_it_changes():
    saved = {"loses": "steps_since_save", "reason": "it may load its save"}
    story, told = begun(), {}
    for at_s in range(40):
        protection = UNSAVED | (saved | {"save_step": at_s} if at_s >= 20 else {})
        job = JOB | {"protection": protection | {"is_provisional": at_s < 10}}
        told[at_s] = text(story.about(job, None, at_s))
    assert {at_s: said for at_s, said in told.items() if said} == {
        14: "a failure now would cost everything: it has no save Wrap its loops.",
        24: "a failure now would cost the steps since the save of step 24: it may load its save",
    }


def test_the_loss_of_a_host_is_told_by_itself_and_only_when_it_changes():
    shrinks = {"sequel": "resizes", "reason": "it would shrink to 2 ranks", "advice": "add a host"}
    spare = {"sequel": "spare", "reason": "a spare would take over"}
    losses = [shrinks, None, shrinks | {"reason": "it would shrink to 3 ranks"}, spare, shrinks]
    story, told = begun(), {}
    for at_s in range(50):
        job = JOB | {"protection": UNSAVED | {"host_loss": losses[at_s // 10]}}
        told[at_s] = text(story.about(job, None, at_s))
    assert told.pop(4).endswith("Wrap its loops. it would shrink to 2 ranks Add a host.")
    assert {at_s: said for at_s, said in told.items() if said} == {
        34: "a spare would take over",
        44: "it would shrink to 2 ranks",
    }


def test_the_cost_is_not_told_during_a_recovery_and_repeats_no_warning():
    story = begun()
    story.exposure.overhear("no snapshots: it has no save; wrap its loops")
    job = JOB | {"protection": UNSAVED, "spec": {"in_place": True}, "step": 5, "incidents": 1}
    story.about(job, [incident()], 0)
    assert not any(story.about(job, [incident()], at_s) for at_s in (10, 20))
    story.about(job, [recovered()], 21)
    assert not story.about(job, None, 29), "the ranks make no step, and may have failed"
    assert text(story.about(job | {"step": 6}, None, 30)) == "a failure now would cost everything despite --in-place"  # fmt: skip


def test_a_calm_run_gets_no_summary_and_a_troubled_one_a_bounded_one():
    job = JOB | {"status": "COMPLETED", "step": 60, "finished_at": "2027-01-01T10:03:20Z"}
    assert not begun().ending(job, [], None)
    timeline = {
        "losses": [{"steps": 300.0, "seconds": 100.0}],
        "failures": [{"number": 1, "lost_s": 5.0}],
    }
    lines = begun().ending(job | {"incidents": 30}, [recovered(n) for n in range(1, 21)], timeline)
    assert lines[:2] == [
        "train.py completed after step 60 and 3 min 20 s; 20 restarts cost 300 steps and 1 min 40 s",
        "  - after step 35: rank 1 on host b was killed (15 steps repeated, 5.0 s lost)",
    ]
    assert (len(lines), lines[2]) == (8, "  - (24 more)")


def test_the_verdict_on_a_final_failure_comes_last_with_why_nothing_restarts():
    reason = "a kill (after 1 of 1 restarts)"
    job = JOB | {"status": "FAILED", "reason": reason, "finished_at": JOB["started_at"]}
    lines = begun().ending(job, [recovered(), incident(2, next_generation=None, reason=reason)], None)  # fmt: skip
    assert lines[0].startswith("train.py failed after step 35")
    assert lines[2] == "cause: rank 1 on host b was killed"
    assert lines[-1] == "  No restart follows: --max-restarts is 1."


def test_the_wait_for_a_final_failure_is_no_cost_of_a_restart():
    job = JOB | {"status": "FAILED", "reason": "a kill", "finished_at": JOB["started_at"]}
    failures = [{"number": 1, "lost_s": 30.0}, {"number": 2, "lost_s": 25.0}]
    timeline = {"losses": [{"steps": 0.0, "seconds": 55.0}], "failures": failures}
    lines = begun().ending(job, [recovered(), incident(2, next_generation=None)], timeline)
    assert lines[0].endswith("1 restart cost 30 s")


def test_the_code_of_a_refusal_decides_what_is_said_whatever_the_reason():
    job = JOB | {"status": "FAILED", "reason": "other words", "finished_at": JOB["started_at"]}

    def ending(refusal):
        final = incident(next_generation=None, cause={"refusal": refusal})
        return text([begun().ending(job, [final], None)])

    assert ending("script_ended").endswith(
        "No restart follows: the script had come to its end on all ranks. To restart all the same, pass --max-restarts."
    )
    assert ending("own_error") == ending("of a later release")
    assert ending("own_error").endswith("are echoes of this failure, not its cause.")


def test_the_summary_says_what_a_restart_has_appended_to_or_may_have_skipped():
    job = JOB | {"status": "COMPLETED", "finished_at": JOB["started_at"]}

    def summary(**changes):
        return text([begun().ending(job, [recovered() | changes], None)])

    assert "warning" not in summary()
    assert "appended to a.csv, b.log again" in summary(appended=["/x/a.csv", "/x/b.log"])
    assert "warning" not in summary(appended=["/x/a.csv"], steps_lost=0), "nothing was repeated"
    assert "after its save of step 35, and resumed from there" in summary(may_have_skipped=True)


def test_a_verdict_fits_a_screen_and_cannot_steer_the_terminal():
    verdict = KILLED | {"summary": "x\x1b[2J " * 40, "evidence": ["  " + "frame" * 50] * 40}
    lines = verdict_lines(verdict)
    assert max(map(len, lines)) == 100
    assert len(lines) <= 20
    assert "\x1b" not in "".join(lines)
    assert len(verdict_lines(verdict, is_whole=True)) > 40


def with_standbys(*changes):
    standby = {"pid": 1, "ready": True, "memory_bytes": 2**30}
    workers = [{"rank": rank, "standby": standby | own} for rank, own in enumerate(changes)]
    return JOB | {"workers": workers}


def test_warm_standby_processes_are_told_once_with_their_memory_and_how_to_decline():
    warm, story = {"is_warm": True}, Story("train.py", 100, "host")
    assert not story.about(with_standbys(warm, {}), None, 0)
    assert [story.about(with_standbys(warm, warm), None, 1) for _ in range(2)] == [
        [
            [
                "standby processes are warm, and hold 2.0 GiB (to decline: DISTROML_REHEARSE_AFTER=never)"
            ]
        ],
        [],
    ]
    assert "--env DISTROML_" in text(begun().about(with_standbys(warm, warm), None, 0))


def with_spare(*readiness, hosts="abc", why=""):
    """A job whose ranks have busy GPUs, and whose spare is so far with ranks 0, 1 and so on."""
    job = with_standbys(*[{"why_no_rehearsal": str(NotWarm.NO_FREE_GPU())}] * len(hosts))
    first, *later = ({"rank": rank, "readiness": own} for rank, own in enumerate(readiness))
    return job | {
        "workers": [one | {"node": host} for one, host in zip(job["workers"], hosts, strict=True)],
        "current_generation": {"spares": ["z"]},
        "spares": [first | {"generation": job["generation"], "later": later, "why_cold": why}],
    }


@pytest.mark.parametrize(
    ("job", "told"),
    [
        (with_spare("warm", "warm", "rehearsing"), ""),
        (with_spare("cold", "cold", "cold"), ""),
        (with_spare("warm", "warm", "warm"), "a spare is warm for whichever host is lost"),
        (
            with_spare("warm", "warm", "cold", why="no room"),
            "a spare is warm for 2 of 3 hosts (a, b), and not for the others: no room",
        ),
        (with_spare("cold", "cold", "cold", why="it sings"), "no spare is warm: it sings"),
        (
            with_spare("warm", "cold", hosts="aa", why="no room"),
            "a spare is warm for 1 of 2 ranks, but for no whole host: no room",
        ),
        (
            with_spare(*["warm"] * 8, hosts="abcdefghi"),
            "a spare is warm for 8 of 9 hosts (a, b, c, d, e, f, g, h), and not for the others: "
            "a spare rehearses up to 8 hosts, with one rank on each of its slots",
        ),
    ],
)
def test_beside_a_spare_its_hosts_are_told_once_instead_of_the_busy_gpus(job, told):
    story = begun()
    said = text(lines for _ in range(3) for lines in story.about(job, None, 1))
    assert " ".join(said.split()) == told


def test_the_reason_against_a_rehearsal_is_told_once():
    refused = {"why_no_rehearsal": "it would need a free GPU"}
    for other, suffix in ((refused, ""), ({}, " (rank 1)")):
        story, jobs = begun(), [with_standbys({}, refused), *[with_standbys(other, refused)] * 3]
        told = text(lines for job in jobs for lines in story.about(job, None, 1))
        assert told == f"no standby process rehearses: it would need a free GPU{suffix}"
