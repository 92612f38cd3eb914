"""Verdicts on kills, for memory or from outside."""

import pytest

from distroml.model.jobs.evidence.ends import Kill, MemorySample, MemoryUser, Proof
from tests.runtime.inspection.verdicts.ends.incidents import raised, verdict

FLAT, RISING = [2048] * 20, [2048 + 200 * index for index in range(20)]


def killed(own, total=None, *, proof=Proof.LOG, victim_mib=0, exit_code=-9, error=None, **facts):
    """Return the verdict on a rank that had these sizes, ten steps and ten seconds apart, under a limit of 8 GiB."""
    pairs = enumerate(zip(own, total or [mib + 2048 for mib in own], strict=True))
    curve = tuple(MemorySample(191 - 10 * at, 10 * at, *sizes) for at, sizes in pairs)
    facts |= {"limit_mib": 8192, "is_cgroup": True, "victim_mib": victim_mib or own[-1]}
    return verdict(exit_code, error, kill=Kill(proof=proof, curve=curve, **facts))


@pytest.mark.parametrize("exit_code", [-9, 137])
def test_a_leak_is_drawn_with_its_growth_per_step(exit_code):
    found = killed(RISING, exit_code=exit_code)
    assert found.summary == (
        "rank 1 on host b was killed by SIGKILL: out of memory (cgroup limit 8 GiB) after steady growth"
    )
    assert found.evidence[1].endswith("steps 0 to 190, 20 MiB more per step:")
    assert found.evidence[2].split() == [
        "rank",
        "1",
        "2",
        "GiB",
        "▃▄▄▄▄▅▅▅▅▆▆▆▇▇▇▇████",
        "5.7",
        "GiB",
    ]


@pytest.mark.parametrize(
    ("own", "victim_mib", "ending"),
    [
        (FLAT, 6000, "after a sudden rise"),
        (FLAT[:10] + [5800] * 10, 0, "(cgroup limit 8 GiB)"),
        ([6000] * 20, 0, "(cgroup limit 8 GiB)"),
    ],
    ids=["spike", "one early jump", "always near the limit"],
)
def test_other_curves_are_not_called_a_leak(own, victim_mib, ending):
    assert killed(own, victim_mib=victim_mib).summary.endswith(ending)


def test_a_victim_that_did_not_grow_is_told_from_what_used_the_memory():
    total = [mib + 2048 for mib in RISING]
    users = (MemoryUser(0, "pt_data_worker", 4096), MemoryUser(1, "", 2048))
    assert killed(FLAT, total, users=users).summary.endswith(
        "; it had not grown; a DataLoader worker of rank 0 held 4 GiB"
    )
    assert killed(FLAT, total, shared_mib=4096).summary.endswith("; shared memory took 4 GiB")


def test_the_victim_may_be_a_child_process():
    error = raised("RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed. ")
    assert killed(RISING, exit_code=1, error=error).summary.startswith(
        "a DataLoader worker of rank"
    )
    error = raised("ProcessExitedException: process 0 terminated with signal SIGKILL")
    assert killed(RISING, exit_code=1, error=error).summary.startswith("a child process of rank 1")


@pytest.mark.parametrize(
    ("proof", "own", "words"),
    [
        (Proof.INNOCENT, FLAT, "killed by SIGKILL from outside, not for lack of memory"),
        (Proof.INNOCENT, RISING, "from outside, while memory was nearly full"),
        (Proof.UNSURE, RISING, "the evidence does not decide"),
        (Proof.UNKNOWN, RISING, "the evidence does not decide"),
    ],
)
def test_only_proof_makes_a_kill_one_for_memory(proof, own, words):
    found = killed(own, proof=proof)
    assert found.kind == "killed"
    assert words in found.summary


def test_incidents_without_clues_get_what_their_errors_say():
    limit = "out of memory: killed at the worker's limit of 512 MiB; use less"
    assert verdict(-9, cause={"error": limit}).summary.endswith("of memory (limit of 512 MiB)")
    assert "does not decide" in verdict(-9).summary
    assert "SIGTERM from outside" in verdict(-15).summary
    assert verdict(-9, cause={"error": "the forkserver of its node ended"}).kind == "other"


def test_the_kill_of_a_scripts_worker_is_not_called_the_scripts():
    found = verdict(-9, kill=Kill(proof=Proof.INNOCENT, is_of_worker=True))
    assert found.summary.startswith("the DistroML process that supervises rank 1 on host b was")
