"""GPUs are registered, drained and put back, and one that vanishes stays out of use."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from distroml.consensus.state import decode_state, encode_state
from distroml.model import levels
from distroml.model.commands.gpu_health import Finding, ReportGpu, SettleGpuError
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import MAX_GPUS, Gpu, GpuDevice, GpuState
from tests.builders import Log, node


def register(*numbers: int, node: str = "a", incarnation: int = 1) -> RegisterGpus:
    devices = tuple(
        GpuDevice(uuid=f"GPU-{node}{number}", index=index, model="H100", memory_bytes=2**30)
        for index, number in enumerate(numbers)
    )
    return RegisterGpus(node=node, incarnation=incarnation, devices=devices)


def change(number: int, reason: str = "why", node: str = "a", **fields: Any) -> SetGpuState:
    return SetGpuState(node=node, uuid=f"GPU-{node}{number}", reason=reason, **fields)


_NODE, _NUMBER = st.sampled_from("abx"), st.integers(0, 2)
GPU_COMMANDS = st.one_of(
    st.builds(
        lambda name, numbers: register(*numbers, node=name), _NODE, st.lists(_NUMBER, max_size=3)
    ),
    st.builds(
        change,
        _NUMBER,
        node=_NODE,
        state=st.none() | st.sampled_from(GpuState),
        drained=st.none() | st.booleans(),
    ),
    st.builds(
        ReportGpu,
        node=st.just("a"),
        uuid=st.sampled_from(["GPU-a0", "GPU-a1"]),
        finding=st.sampled_from(Finding),
        reason=st.just("r"),
    ),
    st.builds(SettleGpuError, job_id=st.just("job-1"), incident=_NUMBER, reason=st.just("r")),
)


def registered(*numbers: int) -> Log:
    log = Log()
    log.ok(node("a"))
    log.ok(register(*numbers))
    return log


def gpus(log: Log) -> dict[str, Gpu]:
    return {one.uuid: one for one in log.state.nodes["a"].gpus}


def test_a_gpu_keeps_its_state_over_a_restart_that_renumbers_it() -> None:
    log = registered(0, 1)
    log.ok(change(1, drained=True))
    log.ok(node("a", incarnation=2))
    assert log(register(0)).outcome.error == "stale-proposer"
    log.ok(register(1, 0, incarnation=2))
    assert [(one.device.index, one.is_usable) for one in gpus(log).values()] == [
        (0, False),
        (1, True),
    ]
    assert not log.ok(register(1, 0, incarnation=2)).events
    assert decode_state(encode_state(log.state)).nodes == log.state.nodes


def test_a_gpu_that_vanishes_comes_back_quarantined_and_a_sound_one_is_forgotten() -> None:
    log = registered(0, 1, 2)
    log.ok(change(1, "it is lost", state=GpuState.QUARANTINED))
    log.ok(register(0))
    assert {uuid: one.missing for uuid, one in gpus(log).items()} == {
        "GPU-a0": False,
        "GPU-a1": True,
    }
    log.ok(register(0, 1, 2))
    back = gpus(log)["GPU-a1"]
    assert (back.missing, back.state, back.reason) == (False, GpuState.QUARANTINED, "it is lost")


def test_to_undrain_a_missing_gpu_forgets_it() -> None:
    log = registered(0, 1)
    log.ok(change(1, drained=True))
    log.ok(register(0))
    log.ok(change(1, drained=False, state=GpuState.HEALTHY))
    assert list(gpus(log)) == ["GPU-a0"]


def test_missing_gpus_are_bounded() -> None:
    log = registered()
    for number in range(MAX_GPUS + 5):
        log.ok(register(number))
        log.ok(change(number, drained=True))
    assert len(gpus(log)) == MAX_GPUS + 1


def test_a_drain_does_not_hide_why_a_gpu_is_quarantined() -> None:
    log = registered(0)
    log.ok(change(0, "ECC", state=GpuState.QUARANTINED))
    log.ok(change(0, "by request", drained=True))
    assert (gpus(log)["GPU-a0"].drained, gpus(log)["GPU-a0"].reason) == (True, "ECC")


def test_unknown_node_or_gpu_is_refused() -> None:
    log = registered(0)
    for command in (register(0, node="x"), change(0, node="x"), change(1, drained=True)):
        assert log(command).outcome.error == "not-found"


def test_neither_command_enters_the_log_of_an_earlier_level() -> None:
    for command in (register(0), change(0, drained=True)):
        assert levels.refusal(Feature.GPU_ASSIGNMENT - 1, command)
        assert not levels.refusal(Feature.GPU_ASSIGNMENT, command)
