"""A restart under ``distroml-run`` needs a reason to expect another outcome."""

import pytest
from msgspec.structs import replace

from distroml.model import Cause, FailureKind, JobStatus
from distroml.model.commands import FailGeneration, FinishRun
from distroml.model.jobs.evidence import sentences
from distroml.model.jobs.evidence.causes import CAUSES, REFUSALS, CauseCode, Refusal
from distroml.model.jobs.evidence.ends import EndEvidence, Kill, Proof, Raised
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.layout.script_facts import Recovery, ScriptFact, StoredSave
from distroml.model.reports import Marks, ProgramEnd, WorkerPhase
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.inspection.holdups.amending import amended, reconsidered
from tests.runtime.coordinator.lifecycle.test_restart_policies import NCCL, decision, training
from tests.runtime.inspection.holdups import scenes as ranks
from tests.runtime.inspection.holdups.scenes import TIMEOUT

EXTERNAL, COUNTED, PROGRESS = RestartPolicy.EXTERNAL, RestartPolicy.COUNTED, RestartPolicy.PROGRESS
LOADER = "RuntimeError: DataLoader worker (pid 7) is killed by signal: {}. "
AT_EXIT = EndEvidence(is_at_exit=True)
MISMATCH = ranks.failed(call="broadcast"), ranks.failed(call="barrier")
LATE = ranks.failed(), ranks.reading()


def ends(scene, rank, exit_code=1, error="", line=7, **fields):
    traceback = f'Traceback (most recent call last):\n  File "a.py", line {line}, in f\n{error}'
    raised = Raised(at=scene.wall_s, traceback=traceback, error=error) if error else None
    fields.setdefault("ending", EndEvidence(raised=raised))
    end = ProgramEnd(
        exit_code=exit_code, at=scene.wall_s, error=error, traceback=error and traceback, **fields
    )
    scene.change(rank, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)


def trains(scene, step, *, has_stepped=True, has_survived=False, resume_step=None, **changes):
    stepped_at = scene.wall_s if has_stepped else None
    marks = Marks(stepped_at=stepped_at, has_survived=has_survived, resume_step=resume_step)
    scene.train(step, marks=marks, step_at=scene.wall_s, **changes)
    scene.step()


def judged(scene, stacks=()):
    """Apply the decision on a failure, as the leader would with the ranks' ``stacks``, and return its cause."""
    for _ in range(30):
        found = [one for one in scene.turn(after_s=1.0) if one.failed is not None]
        if found:
            break
    (one,) = found
    command = one.action
    if stacks:
        holdup = ranks.holdup_of(*stacks)
        command = amended(scene.job(), command, one.failure_text, holdup, {0: "a", 1: "b"})
        cause = replace(command.cause, stacks=Stacks(holdup=holdup))
        command = reconsidered(replace(command, cause=cause), one.failed)
    assert isinstance(command, FinishRun if command.cause.refusal else FailGeneration)
    scene.log.ok(command, at=scene.wall_s)
    if command.cause.refusal is None:
        for rank in range(2):
            scene.change(rank, phase=WorkerPhase.PARKED)
        assert decision(scene, ["FormGeneration"])
    return command.cause


def test_every_code_is_explained():
    assert (list(CAUSES), list(REFUSALS)) == (list(CauseCode), list(Refusal))


@pytest.mark.parametrize(
    ("policy", "has_survived", "refusal"),
    [(EXTERNAL, False, "mismatch"), (EXTERNAL, True, None), (COUNTED, False, None), (PROGRESS, False, None)],
)  # fmt: skip
def test_a_proven_mismatch_ends_a_run_that_has_not_asked_for_restarts(
    policy, has_survived, refusal
):
    scene = training(policy)
    trains(scene, 10, has_survived=has_survived)
    ends(scene, 0, error=TIMEOUT)
    assert judged(scene, MISMATCH).refusal == refusal
    assert "a wait for other ranks has timed out" in scene.job().incidents[-1].reason
    assert "lost its peers" not in scene.job().reason


@pytest.mark.parametrize(
    ("policy", "step", "line", "refusal"),
    [
        (EXTERNAL, 20, 7, "repeated"),
        (EXTERNAL, 21, 7, None),
        (EXTERNAL, 20, 8, None),
        (COUNTED, 20, 7, None),
        (PROGRESS, 20, 7, None),
    ],
)
def test_only_the_same_step_and_line_make_an_error_the_same(policy, step, line, refusal):
    scene = training(policy)
    trains(scene, 20)
    ends(scene, 0, error=NCCL)
    assert judged(scene).refusal is None
    trains(scene, step)
    ends(scene, 0, error=NCCL, line=line)
    assert judged(scene).refusal == refusal


@pytest.mark.parametrize("step", [0, 20])
def test_a_slow_rank_may_be_at_another_line_when_the_same_wait_times_out(step):
    scene, refusals = training(EXTERNAL), []
    scene.train(0)
    for line in (7, 8):
        trains(scene, step, has_stepped=step > 0)
        ends(scene, 0, error=TIMEOUT)
        slow = ranks.rank(("/home/me/train.py", line, "evaluate"), groups=[ranks.group(10)])
        refusals.append(judged(scene, (ranks.failed(), slow)).refusal)
    assert refusals == [None, "repeated"]


def test_a_script_that_resumes_from_its_last_save_only_to_fail_again_is_at_the_same_step():
    scene = training(EXTERNAL)
    trains(scene, 20, script=ScriptFact(recovery=Recovery.RESTART, save=StoredSave(1, 20)))
    ends(scene, 0, error=TIMEOUT)
    assert judged(scene, LATE).refusal is None
    trains(scene, 0, has_stepped=False)
    ends(scene, 0, error=TIMEOUT)
    assert judged(scene, LATE).refusal == "repeated"


def test_a_state_from_which_no_step_is_made_gets_its_chance_to_give_way():
    scene = training(EXTERNAL)
    trains(scene, 25)
    ends(scene, 0, -9)
    judged(scene)
    for _ in range(2):
        trains(scene, 20, has_stepped=False)
        ends(scene, 0, error=TIMEOUT)
        assert judged(scene, LATE).refusal is None


def test_kills_at_the_same_step_are_recovered_from():
    scene = training(EXTERNAL)
    for _ in range(2):
        trains(scene, 20)
        ends(scene, 0, error=LOADER.format("Killed"))
        assert judged(scene).refusal is None


@pytest.mark.parametrize(
    ("error", "fields", "code", "refusal"),
    [
        (LOADER.format("Killed"), {}, "loader_killed", None),
        (LOADER.format("Terminated"), {}, "loader_killed", None),
        (LOADER.format("Segmentation fault"), {}, "own_error", "own_error"),
        ("BrokenProcessPool: terminated abruptly", {"ending": EndEvidence(kill=Kill(proof=Proof.LOG))}, "loader_killed", None),
        ("RuntimeError: DataLoader worker (pid(s) 7) exited unexpectedly", {}, "own_error", "own_error"),
        ("any words", {"code": CauseCode.STATE_UNUSABLE}, "state_unusable", None),
        ("any words", {"code": CauseCode.STATE_REFUSED}, "state_refused", "own_error"),
        (f"DistroMLError: it is torn. {sentences.GIVES_WAY}", {}, "state_unusable", None),
        (sentences.STARTS_AGAIN, {}, "setup_repeated", None),
    ],
)  # fmt: skip
def test_the_code_of_an_end_decides(error, fields, code, refusal):
    scene = training(EXTERNAL)
    ends(scene, 1, error=error, **fields)
    ends(scene, 0, error=NCCL)
    cause = judged(scene)
    assert (cause.rank, cause.code, cause.refusal) == (1, code, refusal)


@pytest.mark.parametrize(
    ("policy", "other_ends", "fields", "refusal"),
    [
        (EXTERNAL, True, {}, "script_ended"),
        (EXTERNAL, False, {}, None),
        (EXTERNAL, True, {"code": CauseCode.HOST_LEAVES}, None),
        (COUNTED, True, {}, None),
    ],
)
def test_a_kill_at_the_exit_repeats_no_finished_script(policy, other_ends, fields, refusal):
    scene = training(policy)
    ends(scene, 1, -9, ending=AT_EXIT, **fields)
    if policy is EXTERNAL:
        assert decision(scene, within_s=2) is None, "the other rank may be about to end"
    scene.change(0, script=ScriptFact(has_returned=other_ends))
    assert judged(scene).refusal == refusal


def test_time_is_lost_from_the_last_step_that_the_script_has_told():
    scene = training(EXTERNAL)
    trains(scene, 20)
    stepped_at = scene.wall_s - 2
    scene.step(after_s=30)
    ends(scene, 1, -9, stepped_at=stepped_at)
    assert judged(scene).moment.stalled_at == stepped_at


def test_without_steps_time_is_lost_from_the_beginning_of_a_wait():
    scene = training(EXTERNAL)
    scene.step(after_s=30)
    began_at = scene.wall_s - 8
    ends(scene, 1, error=TIMEOUT)
    assert judged(scene).moment.stalled_at == scene.job().incidents[-1].observed_at == began_at


@pytest.mark.parametrize(
    ("recovery", "save_step", "is_told"),
    [(Recovery.RESTART, 20, True), (Recovery.RESTART, 15, False), (Recovery.MEMORY, 20, False)],
)
def test_an_incident_keeps_what_its_restart_has_skipped_and_appended_to(
    recovery, save_step, is_told
):
    scene, script = training(EXTERNAL), ScriptFact(recovery=recovery, save=StoredSave(1, save_step))
    trains(scene, 20, script=script)
    ends(scene, 1, -9)
    judged(scene)
    trains(scene, 30, resume_step=save_step, script=replace(script, appended=("/a.csv",)))
    for rank in range(2):
        scene.finish(rank)
    decision(scene, ["FinishRun"])
    (incident,) = scene.job().incidents
    assert (scene.job().status, incident.may_have_skipped) == (JobStatus.COMPLETED, is_told)
    assert incident.appended == (("/a.csv",) if recovery is Recovery.RESTART else ())


@pytest.mark.parametrize(
    ("kind", "error", "code", "still_s"),
    [
        ("hang", "the job hangs: no rank completed a step for 21.5 s; to change the limit", "standstill", 21.5),
        ("hang", "worker 1 on node b has been stopped for 2.0 s", "suspended", None),
        ("node_left", "the run grows from 1 to 2 hosts, with b", "grows", None),
        ("error", "ValueError: the run grows", "other", None),
    ],
)  # fmt: skip
def test_the_cause_of_an_older_release_gets_its_code_from_its_error(kind, error, code, still_s):
    cause = sentences.with_code(Cause(kind=FailureKind(kind), error=error))
    assert (cause.code, cause.moment and cause.moment.still_s) == (code, still_s)
