"""The checkers of silent faults: what must be found, and what cannot be known."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from chaos.checkers import judge
from chaos.checkers.culprits import SLOW_STEPS
from chaos.records import FaultBegan, Incident, JobEnded, Record, Streamed, Trained
from chaos.specs import AUDITED, COMPARED, SAMPLED, SAMPLED_EVERY, SHARDED_STATE
from chaos.under_test.failpoints import Hurts
from tests.chaos import histories as h

NAMED: dict[str, Any] = {"kind": "corrupt_state", "blamed": "b", "rolls_back": True}
KILLED: dict[str, Any] = {"kind": "exit"}
UNRELATED: dict[str, Any] = {"kind": "heavy_data"}


def broken(
    *records: Record,
    incident: dict[str, Any],
    name: str = COMPARED,
    survivors: tuple[int, ...] = (1, 2, 3),
    digest: str = "m",
    third_loss: str = h.LOSSES[3],
) -> set[str]:
    """The checkers that object. Generation 1 has the processes 1 to 3, and ends after step 3 with ``incident``."""
    history: list[Record] = []
    renamed = msgspec.json.encode(h.good()).replace(b'"digits"', f'"{name}"'.encode())
    for one in msgspec.json.decode(renamed, type=list[Record]):
        if isinstance(one, JobEnded):
            one = replace(one, model_sha256=digest if one.job_id == h.JOB else "m")
        elif isinstance(one, Incident):
            one = replace(one, **incident)
        elif isinstance(one, Streamed) and one.stream == "metrics":
            one = replace(one, items=(*one.items[:2], f"1.0.3={third_loss}", *one.items[3:]))
        history.append(one)
    history += [
        Trained(at_s=2.5, job_id=h.JOB, generation=generation, node="b", pid=pid)
        for generation, pids in ((1, (1, 2, 3)), (2, (*survivors, 9)))
        for pid in pids
    ]
    return {one.checker for one in judge([*history, *records])}


def test_losses_may_differ_until_the_rollback_and_not_without_a_harm() -> None:
    assert broken(h.harmed(), incident=NAMED, third_loss="0x0p+0") == set()
    assert broken(incident=KILLED, third_loss="0x0p+0") == {"samples"}
    audited = h.harmed(hurts=Hurts.ACTIVATION)
    assert broken(audited, incident=NAMED, name=AUDITED, third_loss="0x0p+0") == {"samples"}


def test_the_right_node_must_be_named() -> None:
    assert broken(h.harmed(), incident=UNRELATED) == {"culprits"}
    assert broken(h.harmed(), incident=NAMED | {"blamed": ""}) == {"culprits"}
    assert broken(h.harmed(), h.harmed(fault=2), incident=NAMED | {"blamed": "a"}) == {"culprits"}
    assert broken(h.harmed(), h.harmed(fault=2), incident=NAMED | {"blamed": ""}) == set()


def test_a_checkpoint_of_the_damaged_step_is_caught_also_if_it_is_gone_later() -> None:
    commit = h.event(2.9, 15, "checkpoint_committed", step=3)
    assert "sound_checkpoints" in broken(h.harmed(), commit, incident=NAMED)
    assert broken(h.harmed(step=4), commit, incident=NAMED) == set()


@pytest.mark.parametrize(
    ("name", "survivors", "is_excused"),
    [
        (COMPARED, (1, 2), False),
        (COMPARED, (2, 3), True),
        (COMPARED, (1,), True),
        (SHARDED_STATE, (1, 2), True),
        (SHARDED_STATE, (1, 2, 3), False),
    ],
)
def test_other_bits_are_excused_only_if_a_kill_took_the_evidence(
    name: str, survivors: tuple[int, ...], is_excused: bool
) -> None:
    found = broken(h.harmed(), incident=KILLED, name=name, survivors=survivors, digest="n")
    assert found == (set() if is_excused else {"same_result"})


def test_sampling_may_miss_a_few_errors_but_must_undo_those_that_it_finds() -> None:
    errors = [h.harmed(hurts=Hurts.GRADIENT, step=3 + n) for n in range(2 * SAMPLED_EVERY)]
    assert broken(*errors[:-1], incident=UNRELATED, name=SAMPLED, digest="n") == set()
    assert broken(*errors, incident=UNRELATED, name=SAMPLED, digest="n") == {"culprits"}
    found = NAMED | {"kind": "miscalculation"}
    assert broken(*errors, incident=found, name=SAMPLED, digest="n") == {"same_result"}


def test_a_slow_host_is_named_if_it_stays_slow_and_only_then() -> None:
    slow = [h.harmed(hurts=Hurts.SPEED, step=1 + n) for n in range(SLOW_STEPS)]
    named = {"kind": "slow_host", "blamed": "b"}
    assert broken(*slow, incident=named) == set()
    assert broken(*slow, incident=UNRELATED) == {"culprits"}
    assert broken(incident=named) == {"culprits"}
    stop = FaultBegan(
        at_s=2, fault=1, kind="worker-stop", family="process", nodes=("b",), detail={}
    )
    assert broken(stop, incident=named) == set()
