"""Which failures restart a script under ``distroml-run``."""

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.jobs.evidence.sentences import STORE_OUTDATED
from distroml.model.layout.script_facts import ScriptFact, StoredSave
from distroml.model.nodes.gpus import GpuDevice, GpuState
from distroml.model.reports import ProgramEnd, WorkerPhase
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, names

RESTARTS, ENDS = "FailGeneration", "FinishRun"
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
NCCL = "DistBackendError: NCCL error: remote process exited or there was a network error"


def training(policy, hosts="ab", **fields):
    scene = Scene(*hosts, slots=1).running("a", "b", script="train.py", **fields)
    scene.settings = replace(scene.settings, script_restarts=policy)
    scene.train()
    return scene


def exits(scene, rank, exit_code, error=""):
    end = ProgramEnd(exit_code=exit_code, at=scene.wall_s, error=error, traceback=error)
    scene.change(rank, phase=WorkerPhase.PARKED, program_end=end, parked_at=scene.wall_s)


def decision(scene, among=(RESTARTS, ENDS), within_s=20):
    decided = (name for _ in range(within_s) for name in names(scene.step(after_s=1.0)))
    return next((name for name in decided if name in among), None)


@pytest.mark.parametrize(
    ("exit_code", "error", "expected"),
    [
        (-9, "", RESTARTS),
        (137, "", RESTARTS),
        (1, "RuntimeError: Timed out waiting 1800000ms for recv operation to complete", RESTARTS),
        (1, ECC, RESTARTS),
        (-6, NCCL, RESTARTS),
        (1, "RuntimeError: CUDA error: device-side assert triggered", ENDS),
        (1, "torch.OutOfMemoryError: CUDA out of memory", ENDS),
        (1, "ConnectionRefusedError: Connection refused", ENDS),
        (255, "", ENDS),
        (-11, "", ENDS),
    ],
)
def test_by_default_only_what_comes_from_outside_is_recovered_from(exit_code, error, expected):
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 1, exit_code, error)
    assert decision(scene) == expected


def test_an_error_next_to_a_lost_host_is_not_the_scripts_own():
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 0, -6)
    scene.lose("b")
    assert decision(scene) == RESTARTS


def test_the_kill_behind_an_error_may_be_reported_later():
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 0, 1, "DistBackendError: NCCL error: remote process exited")
    assert ENDS not in names(scene.step(after_s=0.1))
    exits(scene, 1, -9)
    assert decision(scene) == RESTARTS


@pytest.mark.parametrize("steps", [(10, 10, 10, 10), (20, 40, 60, 80)])
def test_given_restarts_are_counted_whatever_the_error_and_the_progress(steps):
    scene, decided = training(RestartPolicy.COUNTED, max_restarts=3), []
    for step in steps:
        scene.train(step)
        scene.step()
        exits(scene, 1, 1, "ValueError: a typo")
        decided.append(decision(scene))
        decision(scene, ["FormGeneration"])
    assert decided == [RESTARTS, RESTARTS, RESTARTS, ENDS]


@pytest.mark.parametrize(("limit_s", "expected"), [(None, None), (60, RESTARTS)])
def test_a_pause_is_a_failure_only_with_a_limit(limit_s, expected):
    scene = training(RestartPolicy.EXTERNAL, hang_limit_s=limit_s)
    for rank in range(2):
        scene.change(rank, program_pid=200 + rank)
    assert decision(scene, within_s=700) == expected


def test_a_store_that_is_too_old_is_not_the_scripts_fault():
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 1, 1, "DistNetworkError: Failed to recv, got 0 bytes")
    exits(scene, 0, 1, STORE_OUTDATED)
    assert decision(scene) == RESTARTS


@pytest.mark.parametrize(
    "bug", ["ValueError: a typo", "ConnectionRefusedError: Connection refused"]
)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_bug_ends_the_run_although_its_peers_report_the_network(bug, is_first):
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 0, 1, NCCL)
    if not is_first:
        assert decision(scene, within_s=5) is None
    exits(scene, 1, 1, bug)
    assert decision(scene, within_s=2) == ENDS
    assert bug in scene.job().reason


def test_a_crash_is_not_excused_by_the_output_of_an_earlier_start():
    scene = training(RestartPolicy.EXTERNAL)
    exits(scene, 1, -6)
    scene.change(1, last_lines=(ECC, NCCL))
    assert decision(scene) == ENDS


def test_a_rank_that_left_early_is_the_cause_of_its_peers_network_error():
    scene = training(RestartPolicy.EXTERNAL)
    scene.finish(0)
    exits(scene, 1, 1, NCCL)
    assert decision(scene) == ENDS


def test_ranks_that_wait_in_place_after_a_failed_link_recover():
    scene = training(RestartPolicy.EXTERNAL)
    for rank in range(2):
        scene.change(rank, phase=WorkerPhase.PARKED, parked_reason=NCCL, parked_at=scene.wall_s)
    assert decision(scene, within_s=2) == RESTARTS


@pytest.mark.parametrize("health", [Health.ALIVE, Health.LOST])
def test_any_error_while_a_host_is_silent_waits_for_it_and_is_not_the_scripts(health):
    scene = training(RestartPolicy.EXTERNAL)
    scene.health["b"] = (Health.SUSPECT, "silent")
    exits(scene, 0, 1, "RuntimeError: transport retry counter exceeded")
    assert decision(scene, within_s=14) is None
    scene.health["b"] = (health, "")
    assert decision(scene) == RESTARTS


def test_a_host_that_is_late_for_a_moment_excuses_no_bug():
    scene = training(RestartPolicy.EXTERNAL)
    scene.health["b"] = (Health.SUSPECT, "silent")
    exits(scene, 0, 1, "ValueError: a typo")
    assert decision(scene, within_s=1) is None
    scene.health["b"] = (Health.ALIVE, "heard")
    assert decision(scene, within_s=3) == ENDS


@pytest.mark.parametrize(("was_killed", "expected"), [(True, RESTARTS), (False, ENDS)])
def test_an_error_is_judged_once_a_stalled_worker_has_caught_up(was_killed, expected):
    scene = training(RestartPolicy.EXTERNAL)
    scene.change(1, silent_s=5.0)
    exits(scene, 0, 1, "RuntimeError: any words")
    assert decision(scene, within_s=30) is None
    scene.change(1, silent_s=0.0)  # its pulse comes before its news
    assert decision(scene, within_s=1) is None
    if was_killed:
        exits(scene, 1, -9)
    assert decision(scene, within_s=1) == expected
    assert scene.job().incidents[-1].cause.rank == int(was_killed)


def test_a_worker_that_stays_silent_does_not_keep_a_failed_run_for_ever():
    scene = training(RestartPolicy.EXTERNAL)
    scene.change(1, silent_s=5.0)
    exits(scene, 0, 1, "ValueError: a typo")
    assert decision(scene, within_s=70) == ENDS


def test_an_error_waits_for_a_report_from_after_it():
    scene = training(RestartPolicy.EXTERNAL)
    scene.heard_at["b"] = scene.wall_s
    exits(scene, 0, 1, "ValueError: a typo")
    assert decision(scene, within_s=2) is None
    scene.heard_at["b"] = scene.wall_s
    assert decision(scene, within_s=1) == ENDS


@pytest.mark.parametrize(
    ("exit_code", "error", "saves", "restarts"),
    [(-9, "", True, 8), (-9, "", False, 3), (1, NCCL, False, 3)],
)
def test_without_steps_only_new_saves_earn_more_restarts(exit_code, error, saves, restarts):
    scene, save = training(RestartPolicy.EXTERNAL), StoredSave(0, None)
    for _ in range(8):
        save = StoredSave(int((scene.wall_s + 1) * 1e9), None) if saves else save
        scene.train(0, script=ScriptFact(save=save))
        for rank in range(2):
            exits(scene, rank, exit_code, error)
        if decision(scene) == ENDS:
            break
        decision(scene, ["FormGeneration"])
    assert scene.job().restarts == restarts


def with_gpus(hosts, policy=RestartPolicy.EXTERNAL, **fields):
    """Ranks on a and b, which choose among the two GPUs of their host themselves."""
    scene = training(policy, hosts, resources=Resources(workers=2, nodes=2), **fields)
    scene.settings = replace(scene.settings, whole_nodes=True)
    for host in hosts:
        devices = tuple(
            GpuDevice(uuid=f"GPU-{host}{index}", index=index, model="H100", memory_bytes=1)
            for index in range(2)
        )
        scene.log.ok(RegisterGpus(node=host, incarnation=1, devices=devices))
    return scene


def finds(scene, index, finding):
    gpu = scene.log.state.nodes["b"].gpus[index]
    since = gpu.changed_at if gpu.state is GpuState.SUSPECT else None
    report = ReportGpu(node="b", uuid=gpu.uuid, finding=finding, reason="so", suspect_since=since)
    scene.log.ok(report, at=scene.wall_s)


def next_hosts(scene):
    scene.change(0, phase=WorkerPhase.PARKED)
    assert decision(scene, ["FormGeneration"])
    return "".join(member.node for member in scene.job().generation.members)


@pytest.mark.parametrize(("finding", "hosts"), [(Finding.FAULTY, "ac"), (Finding.CLEARED, "ab")])
def test_after_a_device_error_the_probes_decide_whether_the_spare_takes_over(finding, hosts):
    scene = with_gpus("abc")
    exits(scene, 1, 1, ECC)
    assert decision(scene) == RESTARTS
    scene.change(0, phase=WorkerPhase.PARKED)
    assert decision(scene, ["FormGeneration"]) is None
    finds(scene, 0, Finding.CLEARED)
    finds(scene, 1, finding)
    assert next_hosts(scene) == hosts


def test_a_gpu_that_the_driver_has_lost_explains_a_timeout_on_another_host():
    scene = with_gpus("abc")
    finds(scene, 1, Finding.LOST)
    exits(scene, 0, -6, "Watchdog caught collective operation timeout")
    assert decision(scene) == RESTARTS
    assert next_hosts(scene) == "ac"


def test_without_a_spare_a_faulty_host_is_tried_until_the_restarts_are_used_up():
    scene = with_gpus("ab")
    finds(scene, 1, Finding.LOST)
    for _ in range(5):
        scene.train()
        exits(scene, 1, 1, ECC)
        if decision(scene) == RESTARTS:
            assert "no spare" in scene.job().incidents[-1].reason
            assert next_hosts(scene) == "ab"
    assert scene.job().status is JobStatus.FAILED
    assert "GPU 1 of node b is quarantined, and there was no spare" in scene.job().reason


def test_a_faulty_gpu_does_not_restart_a_run_that_allows_no_restarts():
    scene = with_gpus("abc", RestartPolicy.COUNTED, max_restarts=0)
    finds(scene, 1, Finding.LOST)
    exits(scene, 1, 1, ECC)
    assert decision(scene) == ENDS
