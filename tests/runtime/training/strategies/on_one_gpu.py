"""What ``test_on_gpus`` runs in one process that has the stand-in."""

from __future__ import annotations

import torch

from distroml.runtime.training.strategies.mesh.pipeline.packing import pack, unpack


def main() -> None:
    ids = torch.arange(5, device="standin")
    packed = pack([ids / 2, ids, ids > 2], ids.device)
    packed.on_gpu.fill_(0xFF)  # as after an abort
    activations, *exact = unpack(packed, ids.device)
    assert activations.isnan().all()
    assert [one.tolist() for one in exact] == [ids.tolist(), (ids > 2).tolist()]
    assert {one.device for one in exact} == {ids.device}
    print("all hold", flush=True)
