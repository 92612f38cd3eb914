"""A sleep gives back what a restoration overwrites, and leaves every other byte and every alias as it was."""

import gc
import sys

import pytest
import torch
from torch import nn

from distroml.common.host.memory.own_memory import private_bytes
from distroml.model.layout.obstacles import NotWarm
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.state import sleep
from distroml.runtime.script.inside.state.capture.addresses import Originals
from tests.standin import Host
from tests.standin.running import run_on

COUNT = 2**20


def check_values_and_aliases(device):
    flat, strided, kept = (torch.arange(3.0 * COUNT).to(device) + 1 for _ in range(3))
    before, alias = flat.cpu().clone(), flat[COUNT:]
    weight = flat[COUNT + 3 : 2 * COUNT + 3].view(2, -1).t()
    asleep = sleep.Sleep([weight, strided[::2]], kept=[kept])
    sizes = [one.untyped_storage().nbytes() for one in (flat, kept)]
    asleep.wake()
    assert sizes == [0, 0] or device == "cpu"
    assert weight.cpu().count_nonzero() < COUNT / 10  # a CPU keeps the first and the last page
    weight.copy_(before[COUNT + 3 : 2 * COUNT + 3].view(2, -1).t())
    for tensor in (flat, strided, kept):
        assert torch.equal(tensor.cpu(), before)
    assert torch.equal(alias.cpu(), before[COUNT:])


def check_originals_stay_original(device):
    weight = torch.ones(COUNT).to(device)
    roots, address = {"row": weight[8:16]}, weight.data_ptr()
    originals, asleep = Originals(roots), sleep.Sleep([weight])
    others = [torch.ones(COUNT, device=device) for _ in range(4)]  # one takes its address
    asleep.wake()
    assert weight.data_ptr() != address, len(others)
    assert originals.replaced(roots) == []


def check_graph_keeps_addresses(device):
    vars(torch.accelerator)["Graph"] = kind = type("Graph", (), {})
    weight, graph = torch.ones(COUNT).to(device), kind()
    address = weight.data_ptr()
    gc.freeze()
    sleep.Sleep([weight])
    assert weight.data_ptr() == address, graph
    assert weight.cpu().all()


def main():
    device = torch.accelerator.current_accelerator().type
    check_values_and_aliases(device)
    check_originals_stay_original(device)
    check_graph_keeps_addresses(device)
    print("checked", file=sys.stdout, flush=True)


def test_only_replaced_bytes_are_lost_on_a_cpu():
    check_values_and_aliases("cpu")


@pytest.mark.slow
def test_only_replaced_bytes_are_lost_on_a_device(tmp_path):
    assert "checked" in run_on(Host(tmp_path, 1), __name__)


@pytest.fixture
def trained(monkeypatch):
    """A model of 16 MiB and its optimizer, in a process that is to sleep."""
    monkeypatch.setattr(rehearsal, "sleeps", lambda: True)
    model = nn.Linear(2048, 2048)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(2048)).sum().backward()
    optimizer.step()
    return model, optimizer


@pytest.mark.integration
def test_weights_gradients_and_slots_are_given_back(trained, monkeypatch):
    (model, optimizer), asleep = trained, []
    monkeypatch.setattr(rehearsal, "await_release", lambda wake: asleep.append(private_bytes()))
    awake = private_bytes()
    sleep.until_restored({"model": model}, [optimizer])
    assert awake - asleep[0] > 60 * 2**20
    assert sleep.why_not_restored([optimizer]) is None


@pytest.mark.integration
def test_a_tensor_that_several_slots_share_keeps_its_values(trained):
    (model, optimizer), mask = trained, torch.ones(COUNT)
    for slots in optimizer.state.values():
        slots["mask"] = mask
    sleep.until_restored({"model": model}, [optimizer])
    assert mask.all()


@pytest.mark.integration
@pytest.mark.parametrize("is_held", [True, False])
def test_a_slot_that_the_snapshot_has_replaced_must_not_be_in_use(trained, is_held):
    model, optimizer = trained
    held = optimizer.state[model.weight]["exp_avg"] if is_held else None
    sleep.until_restored({"model": model}, [optimizer])
    optimizer.state[model.weight]["exp_avg"] = torch.ones(2048, 2048)
    assert sleep.why_not_restored([optimizer]) == (None if held is None else NotWarm.KEPT_SLOT())
