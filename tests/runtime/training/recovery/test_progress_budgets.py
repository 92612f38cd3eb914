"""No long work without reported progress: the bytes that a rank handles between two reports, at the shapes of 7B and 70B.

The real loops run. Only what would touch the bytes is replaced, by something that counts them.
"""

from __future__ import annotations

import json
import os
from itertools import accumulate
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from distroml.runtime.checkpoint import reader
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_file import TensorRecord, piece_count
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.training.checkpointing import digest, portable_sha256
from distroml.runtime.training.recovery import striped_transfer
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.sharded_digest import gathered_digest
from distroml.runtime.training.state.initialization import meta_init
from distroml.runtime.training.state.initialization.initial_weights import first_weights
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import tensor_view
from distroml.runtime.worker.startup.initial_pieces import plan_draws
from tests.runtime.training.state.initialization.test_initial_weights import OnMeta
from tests.runtime.worker.rank_threads import run_ranks

LLAMA = {"7B": (32, 4096, 4096, 11008), "70B": (80, 8192, 1024, 28672)}
"""Layers, and the widths: hidden, of keys and values, and of the feed-forward layers."""
VOCABULARY = 32000
MODULE_BUDGET = 2**30
"""For work that goes by modules. Drawing so many bytes takes about 4 of the start's 120 seconds."""
STREAM_BUDGET = 64 * 2**20
"""For work that can be cut anywhere."""

pytestmark = pytest.mark.parametrize("size", LLAMA)


def llama(size, layers=1):
    _, hidden, keys, wide = LLAMA[size]
    widths = [hidden, keys, keys, hidden, wide, wide, wide] * layers + [VOCABULARY] * 2
    return nn.Sequential(*(nn.Linear(hidden, width, bias=False, device="meta") for width in widths))


def untouched_weights(size):
    """Views of one block of address space, which gets no memory since nothing reads or writes it."""
    space, weights = torch.empty(MODULE_BUDGET // 4), llama(size).state_dict()
    return {name: space[: form.numel()].view(form.shape) for name, form in weights.items()}


class Meter:
    def __init__(self):
        self.stretches = [0]

    def count(self, size_bytes):
        self.stretches[-1] += size_bytes

    def report(self, *_):
        self.stretches.append(0)

    def check(self, size, budget, share=1.0):
        whole_bytes = sum(weight.nbytes for weight in llama(size).parameters())
        assert sum(self.stretches) == pytest.approx(whole_bytes * share, rel=0.01)
        assert max(self.stretches) <= budget


@pytest.fixture
def meter(monkeypatch):
    meter = Meter()
    monkeypatch.setattr(start_progress, "_report", meter.report)
    return meter


def test_initialization_reports_progress_within_the_budget(size, meter, monkeypatch):
    adapter, blank = OnMeta("fsdp", lambda: llama(size)), meta_init._blank
    model = adapter.new_state().model
    with monkeypatch.context() as patch:
        patch.setattr(meta_init, "_blank", lambda like, device: blank(like, "meta"))
        patch.setattr(meta_init, "_is_set", lambda *_: True)
        patch.setattr(nn.Linear, "reset_parameters", lambda layer: meter.count(layer.weight.nbytes))
        list(first_weights(adapter, model))
    meter.check(size, MODULE_BUDGET)


def test_sixteen_ranks_draw_a_model_in_a_twelfth_of_the_time(size):
    weights = llama(size, layers=LLAMA[size][0]).state_dict()
    sizes = {name: weight.nbytes for name, weight in weights.items()}
    rounds = plan_draws(sizes, 16)
    assert sorted(name for ranks in rounds for names in ranks for name in names) == sorted(sizes)
    slowest = [max(sum(map(sizes.get, names)) for names in ranks) for ranks in rounds]
    assert sum(slowest) <= sum(sizes.values()) / 12


def test_reading_weights(size, meter, tmp_path):
    weights, path = llama(size).bfloat16().state_dict(), tmp_path / "sparse.safetensors"
    offsets = list(accumulate((weight.nbytes for weight in weights.values()), initial=0))
    entries = {
        name: {"dtype": "BF16", "shape": weight.shape, "data_offsets": offsets[at : at + 2]}
        for at, (name, weight) in enumerate(weights.items())
    }
    header = json.dumps(entries).encode().ljust(4096)
    path.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(path, path.stat().st_size + offsets[-1])
    adapter = OnMeta("fsdp", lambda: llama(size).bfloat16(), init_from={"file": str(path)})
    for _, mapped in first_weights(adapter, adapter.new_state().model):
        meter.count(mapped.nbytes)
    path.unlink()
    meter.check(size, MODULE_BUDGET / 2, share=0.5)


def test_reading_a_checkpoint(size, meter, monkeypatch):
    weights = untouched_weights(size)
    offsets = accumulate((weight.nbytes for weight in weights.values()), initial=0)
    records = [
        TensorRecord(
            name=name, dtype="F32", shape=tuple(weight.shape), offset=offset, length=weight.nbytes,
            blake3=("",) * piece_count(weight.nbytes), file="shard",
        )
        for offset, (name, weight) in zip(offsets, weights.items(), strict=False)
    ]  # fmt: skip
    monkeypatch.setattr(reader, "for_each", lambda work, items: list(map(work, items)))
    monkeypatch.setattr(reader, "_fill", lambda *args: meter.count(args[-1].nbytes))
    targets = {name: tensor_view(weight) for name, weight in weights.items()}
    reader.read_into(None, None, SimpleNamespace(files=[], tensors=records), targets)
    meter.check(size, STREAM_BUDGET)


def test_receiving_a_state(size, meter, monkeypatch):
    def post(sends, receives, route):
        for message, _ in receives:
            assert message.data_ptr() % 16 == 0
            meter.count(message.nbytes)
        return SimpleNamespace(wait=lambda: None)

    monkeypatch.setattr(striped_transfer, "_checksum", lambda data: torch.tensor(0))
    monkeypatch.setattr(striped_transfer._Chain, "_wrong_among", lambda *_: [])
    group = SimpleNamespace(rank=8, on=lambda device: SimpleNamespace(post=post))
    tensors, delivery = list(untouched_weights(size).values()), Delivery(on_progress=meter.report)
    striped_transfer.replicate(group, tensors, range(8), range(8, 16), delivery)
    meter.check(size, STREAM_BUDGET)


def test_hashing_a_whole_state(size, meter, monkeypatch):
    counting = SimpleNamespace(update=lambda data: meter.count(len(data)), hexdigest=str)
    monkeypatch.setattr(digest, "hashlib", SimpleNamespace(sha256=lambda: counting))
    digest.state_digest(StateBlob(untouched_weights(size), {}))
    meter.check(size, STREAM_BUDGET + 100)  # and a tensor's name


def test_hashing_a_sharded_state_covers_each_byte_once_and_moves_none(size, meter, monkeypatch):
    assert portable_sha256.is_available()
    monkeypatch.setattr(
        portable_sha256.PortableSha256, "update", lambda _, data: meter.count(len(data))
    )
    weights = untouched_weights(size)

    def sent_by(group):
        regions = {
            name: Region.whole(weight.shape).chunk(group.rank, 4)
            for name, weight in weights.items()
        }
        rows = {name: weights[name][region.index] for name, region in regions.items()}
        gathered_digest(group, StateBlob({}, {}), [StateBlob(rows, {}, regions)])
        return group.bytes_sent

    assert max(run_ranks(4, sent_by)) < 16 * 1024
    meter.check(size, STREAM_BUDGET + 100)
