"""Describes the files that a program has written, without what differs between any two runs: times, hosts and paths."""

from __future__ import annotations

import hashlib
import json
import re
import tempfile
from pathlib import Path

import torch
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.suite.references import Digests

_TIMES = re.compile(r"runtime|_per_second|(step|elapsed|remaining)_time|^dataloader$")
"""Keys that are left out. The last is a pickle of torchtitan's, with a buffer that its own resume fills differently."""
_LAYOUT = re.compile(r"  (devices|num_nodes): .*\n")
_BY_NAME_ONLY = ("README.md", "training_args.bin")
"""They have the duration of the training, and the number of ranks on the host. DeepSpeed's states have objects with addresses."""


def described(folder: Path) -> Digests:
    """Return a text for each file, and one for each of TensorBoard's curves, whose files are named after their processes."""
    found: Digests = {}
    for file in sorted(filter(Path.is_file, folder.rglob("*")), key=lambda one: one.name):
        if ".tfevents." not in file.name:
            found[str(file.relative_to(folder))] = _contents(file)
            continue
        for event in LegacyEventFileLoader(str(file)).Load():
            for one in event.summary.value:
                # A new process logs the hyperparameters again, at step 0.
                if (
                    one.tag != "hp_metric"
                    and one.HasField("simple_value")
                    and not _TIMES.search(one.tag)
                ):
                    name = f"curve {one.tag}"
                    found[name] = f"{found.get(name, '')} {event.step}:{one.simple_value}"
    return found


def _contents(file: Path) -> str:
    if file.name in _BY_NAME_ONLY or file.suffix == ".distcp" or file.name.endswith("_states.pt"):
        return "exists"
    if file.name == ".metadata":
        with tempfile.TemporaryDirectory() as scratch:
            dcp_to_torch_save(file.parent, whole := Path(scratch, "whole.pt"))
            return _contents(whole)
    if file.suffix in (".csv", ".yaml"):
        return _LAYOUT.sub("", file.read_text())
    if file.name in ("trainer_state.json", "adapter_config.json") or file.match("*_results.json"):
        return json.dumps(_plain(json.loads(file.read_text())))
    if file.suffix == ".jsonl":
        return json.dumps([_plain(json.loads(line)) for line in file.read_text().splitlines()])
    if file.suffix in (".pt", ".pth", ".ckpt"):  # equal values may have different pickles
        saved = torch.load(file, weights_only=False)
        return " ".join(
            f"{key}:{_digest(repr(one).encode())}" for key, one in _plain(saved).items()
        )
    return _digest(file.read_bytes())


def _plain(value: object) -> object:
    match value:
        case torch.Tensor():
            return _plain(value.numpy(force=True))
        case _ if hasattr(value, "tobytes"):
            return str(value.dtype), value.shape, _digest(value.tobytes())
        case dict():
            kept = sorted((key for key in value if not _TIMES.search(str(key))), key=str)
            return {_plain(key): _plain(value[key]) for key in kept}
        case list() | tuple():
            return [_plain(one) for one in value]
        case str():
            return re.sub(r"^/.*/out/", "out/", value)
    return value


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
