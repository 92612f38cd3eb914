"""A launcher says little, and nothing twice."""

from distroml.launcher.story.notices import Notices

JOB = {
    "status": "RUNNING",
    "generation": 1,
    "step": 0,
    "incidents": 0,
    "finished_at": None,
    "spec": {},
}


def test_a_stall_is_reported_once_but_not_a_slow_start_or_a_regular_pause():
    notices = Notices()
    steps = {0: 0, 500: 0, 501: 7, 570: 7, 590: 7, 600: 8, 700: 8, 900: 8}
    said = {at_s: notices.about(JOB | {"step": step}, [], at_s) for at_s, step in steps.items()}
    assert [at_s for at_s, lines in said.items() if lines] == [570, 900]
    assert "--hang-limit" in said[570][0]


def test_a_recovery_is_reported_with_its_cause_and_its_outcome():
    notices, job = Notices(), JOB | {"generation": 2, "incidents": 1}
    incident = {"number": 1, "next_generation": 2, "reason": "a kill", "first_step_at": None}
    assert notices.about(job, [incident], 0) == ["recovering from a kill"]
    assert notices.needs_incidents(job)
    incident |= {"first_step_at": "now", "resume_step": 0}
    assert notices.about(job, [incident], 1) == ["training again from the beginning"]
    assert not notices.needs_incidents(job)
    assert not Notices().about(job, [incident], 2), "a late host repeats it"


def test_neither_growth_nor_a_final_failure_is_called_a_recovery():
    growth = "the run grows from 1 to 2 hosts, with b"
    incidents = [
        {"number": 1, "next_generation": 2, "reason": f"generation 1: {growth}"},
        {"number": 2, "next_generation": None, "reason": "an error after the job was read"},
    ]
    assert Notices().about(JOB, [one | {"first_step_at": None} for one in incidents], 0) == [growth]


def test_a_script_that_cannot_recover_in_place_is_reported():
    protection = {"loses": "everything", "reason": "it has its own loop", "advice": ""}
    notices, job = (
        Notices(),
        JOB | {"step": 5, "spec": {"in_place": True}, "protection": protection},
    )
    assert [len(notices.about(job, [], at_s)) for at_s in (0, 1, 10, 20)] == [0, 0, 1, 0]
    catching_up = job | {"generation": 2, "incidents": 1}
    assert not any(notices.about(catching_up, [], at_s) for at_s in (30, 40))
    starting = catching_up | {"status": "STARTING"}
    assert not any(notices.about(starting, [], at_s) for at_s in (50, 60))


def test_only_a_lasting_suspension_is_reported():
    notices, seen = Notices(), {0: [7], 1: [], 10: [7], 20: [7], 30: [7]}
    assert [at_s for at_s, pids in seen.items() if notices.about_suspended(pids, at_s)] == [20]


def test_a_late_host_skips_the_earlier_recoveries_of_a_script_without_steps():
    incidents = [
        {"number": n, "next_generation": n + 1, "reason": f"kill {n}", "first_step_at": None}
        for n in (1, 2)
    ]
    job = JOB | {"generation": 3, "incidents": 2}
    assert Notices().about(job, incidents, 0) == ["recovering from kill 2"]
