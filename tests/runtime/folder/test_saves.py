"""When a save is over, and what names say."""

from __future__ import annotations

import pytest

from distroml.runtime.folder import names
from distroml.runtime.folder.pending import Pending
from distroml.runtime.folder.saves import (
    HABIT,
    PATIENCE_S,
    QUIET_S,
    Save,
    Since,
    Stamp,
    doubt,
    is_over,
)
from distroml.trees import Entry


def save(now: str, before: str = "", *, size_bytes: int = 5000, at_s: int = 100) -> Save:
    """Files in the order in which they were written."""
    files = {
        path: Stamp(1, size_bytes, at_s * 10**9 + at, 0) for at, path in enumerate(now.split())
    }
    kept = [
        Entry(path=path, size_bytes=5000, modified_ns=at) for at, path in enumerate(before.split())
    ]
    return Save(files, dict.fromkeys(files), kept, names.checkpoint_of(min(files)))


@pytest.mark.parametrize(
    ("path", "group"),
    [
        ("out/checkpoint-40/global_step40/mp_rank_00_model_states.pt", "out/checkpoint-40/"),
        ("iter_0000100/mp_rank_00/model_optim_rng.pt", "iter_0000100/"),
        ("epoch=3-step=40.ckpt/__0_0.distcp", "epoch=3-step=40.ckpt/"),
        ("ckpts/100/default/0/data", "ckpts/100/"),
        ("data/9/1.png", "data/9/1.png"),
        ("model_1/checkpoint-40/config.json", "model_1/checkpoint-40/"),
        ("logs/version_3/checkpoints/last.ckpt", "logs/version_3/checkpoints/"),
        ("outputs/2025-01-02/plot.png", "outputs/2025-01-02/plot.png"),
        ("model_best.pth.tar", "model_best.pth.tar"),
        ("ckpt.pt.tmp", "ckpt.pt.tmp"),
    ],
)
def test_which_files_belong_together(path: str, group: str) -> None:
    assert names.group_of(path) == group


@pytest.mark.parametrize(
    ("now", "before", "awaited"),
    [
        ("model.pt optim.pt", "model.pt optim.pt", ""),
        ("model.pt", "model.pt optim.pt", "optim.pt"),
        ("optim.pt model.pt", "model.pt optim.pt", "optim.pt"),
        ("ckpt.pt", "meta.pkl ckpt.pt", ""),
        ("model_2.pt", "model_1.pt optim_1.pt", "optim_1.pt"),
        ("ckpt_3.pt", "ckpt_1.pt ckpt_2.pt", ""),
        ("rank1.pt", "rank0.pt rank1.pt", "rank0.pt"),
        ("rank1.pt rank0.pt", "rank0.pt rank1.pt", ""),
        ("step2/rng_0.pth", "step1/rng_0.pth step1/rng_1.pth", "/rng_#.pth"),
        ("step2/model-2.pt", "step1/model-1.pt", ""),
    ],
)
def test_the_save_before_says_what_is_still_to_come(now: str, before: str, awaited: str) -> None:
    assert doubt(save(now, before)) == awaited
    assert is_over(save(now, before), Since(quiet_s=QUIET_S)) == (not awaited)
    assert is_over(save(now, before), Since(quiet_s=QUIET_S, stepped=True))


def test_a_file_that_an_exception_has_closed_early_is_not_taken() -> None:
    half = save("ckpt.pt", "ckpt.pt", size_bytes=2500)
    assert not is_over(half, Since(quiet_s=QUIET_S))
    assert not is_over(half._replace(complete={"ckpt.pt": True}), Since(quiet_s=QUIET_S))


@pytest.mark.parametrize(
    ("since", "over"),
    [
        (Since(), False),
        (Since(quiet_s=QUIET_S), True),
        (Since(quiet_s=QUIET_S, stepped=False), False),
        (Since(quiet_s=PATIENCE_S, stepped=False), True),
        (Since(stepped=True), True),
        (Since(followed=True), True),
    ],
)
def test_the_first_checkpoint_directory_waits_for_a_sign(since: Since, over: bool) -> None:
    assert is_over(save("checkpoint-1/model.pt"), since) == over


@pytest.mark.parametrize("directory", ["ckpt/", "ckpt-{}/"])
def test_what_is_always_replaced_before_it_is_quiet_becomes_a_habit(directory: str) -> None:
    pending, repeats = Pending(), 0
    for second in range(HABIT + 1):
        group = directory.format(second)
        pending.retain(())
        assert not pending.repeats(group, save(f"{group}model.pt", at_s=second), second)
        repeats = pending.repeats(
            group, save(f"{group}model.pt {group}optim.pt", at_s=second), second
        )
    assert repeats == HABIT
