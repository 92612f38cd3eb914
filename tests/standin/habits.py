"""Checks that the stand-in behaves like a GPU. ``test_device`` runs them on a host with three GPUs."""

from __future__ import annotations

import copy
import ctypes
import os
import signal
import tempfile
from pathlib import Path

import pytest
import torch
import torch.distributed as c10d
from torch import nn


def main() -> None:
    if uuids := os.environ["STANDIN_GPUS"]:
        os.environ["CUDA_VISIBLE_DEVICES"] = f"{uuids.split(',')[2]},0"
        assert torch.accelerator.device_count() == 2
        with tempfile.TemporaryDirectory() as directory:
            ranks = [_fork(_rank, rank, f"{directory}/store") for rank in range(2)]
            assert [_exit_code(one) for one in ranks] == [0, 0]
    gpu = torch.ones(1, device="standin").device
    assert f"GPU-{torch.standin.get_device_properties(0).uuid}" == uuids.split(",")[2]
    for check in (_memory, _streams, _pinned_memory, _training, _fault):
        check(gpu)
    print("all hold", flush=True)


def _fork(action, *arguments) -> int:
    if (pid := os.fork()) == 0:
        action(*arguments)
        os._exit(0)
    return pid


def _exit_code(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _refused(why: str, action) -> None:
    with pytest.raises((RuntimeError, TypeError, ValueError), match=why):
        action()


def _rank(rank: int, store: str) -> None:
    torch.accelerator.set_device_index(rank)
    c10d.init_process_group("standinccl", f"file://{store}", rank=rank, world_size=2)
    values = torch.full((2,), rank + 1.0, device="standin")
    c10d.all_reduce(values)
    assert values.tolist() == [3.0, 3.0]
    if rank == 0:
        _refused("tensors of the device", lambda: c10d.all_reduce(torch.ones(1)))
        c10d.all_reduce(values)
        assert not torch.accelerator.current_stream().record_event().query()
        c10d.group.WORLD.abort()
        assert values.isnan().all()


def _memory(gpu) -> None:
    values = torch.ones(4, device=gpu)
    assert _exit_code(_fork(ctypes.string_at, values.data_ptr(), 4)) in (
        -signal.SIGSEGV,
        -signal.SIGBUS,
    )
    assert _exit_code(_fork(_refused, "forked", values.clone)) == 0
    _refused("same device", lambda: values + torch.ones(4))
    _refused("same device", lambda: values + torch.ones(4, device="standin:1"))
    _refused("invalid device ordinal", lambda: torch.ones(1, device="standin:2"))
    _refused("numpy", values.numpy)
    _refused("generator", lambda: values.normal_(generator=torch.Generator()))
    torch.accelerator.reset_peak_memory_stats()
    torch.empty(1000, device=gpu)
    assert torch.accelerator.max_memory_allocated() == torch.accelerator.memory_allocated() + 4000


def _streams(gpu) -> None:
    values, side = torch.empty(4, device=gpu), torch.Stream(gpu)
    values[:2].zero_()
    filled = torch.accelerator.current_stream().record_event()
    with side:
        values[2:].zero_()
        _refused("Race", values.sum)
        side.wait_event(filled)
        assert values.sum().item() == 0


def _pinned_memory(gpu) -> None:
    pinned = torch.zeros(4).pin_memory()
    torch.standin.count_waits()
    pinned.copy_(torch.ones(4, device=gpu), non_blocking=True)
    assert pinned.sum() == 0
    assert not torch.standin.waits
    torch.accelerator.synchronize()
    assert pinned.sum() == 4
    torch.ones(4).to(gpu, non_blocking=True)
    assert torch.standin.waits == {
        "habits.py:_pinned_memory (synchronize)": 1,
        "habits.py:_pinned_memory (copy to device)": 1,
    }
    pinned.to(gpu, non_blocking=True)
    pinned.zero_()
    _refused("changed pinned memory", torch.accelerator.synchronize)


def _training(gpu) -> None:
    layers = nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Flatten(), nn.LayerNorm(8), nn.Dropout(0.3)
    built = nn.Sequential(*layers, nn.GELU(), nn.Linear(8, 4))

    def trained(device):
        torch.manual_seed(0)
        model = copy.deepcopy(built).to(device)
        optimizer = torch.optim.AdamW(model.parameters())
        images = torch.arange(64.0).sin().view(4, 1, 4, 4).to(device)
        for _ in range(5):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), torch.arange(4, device=device)).backward()
            optimizer.step()
        return {name: one.cpu() for name, one in model.state_dict().items()}

    torch.testing.assert_close(trained(gpu), trained("cpu"), rtol=0, atol=0)


def _fault(gpu) -> None:
    uuid = torch.standin.get_device_properties(gpu).uuid
    Path(os.environ["STANDIN_HOST"], f"broken-GPU-{uuid}").touch()
    _refused("ECC error", torch.ones(1, device=gpu).item)
