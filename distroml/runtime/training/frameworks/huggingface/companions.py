"""The files that belong to a model besides its weights. They are part of the training state.

So a checkpoint can be exported without the model that it began with, and a worker that finds a newer revision of that model
still tokenizes as the others do.
"""

from __future__ import annotations

import hashlib
import json
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
import transformers
from msgspec.structs import replace
from torch import Tensor

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.huggingface.source import FIELD, Source
from distroml.spec.frameworks.huggingface import Arguments, HuggingFace

FORMAT: Final = 1
ADAPTER_CONFIG: Final = "adapter_config.json"
_OF_THE_MODEL: Final = ("config.json", "generation_config.json", ADAPTER_CONFIG)


class Companions:
    """An attribute of the adapter, which is carried since it has ``state_dict`` and ``load_state_dict``."""

    def __init__(self, section: HuggingFace, source: Source, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.problem: InvalidSpec | None = None
        """Why this worker must not train with the state that it was given. The runtime would only log an exception."""
        self._model = section.model
        args = section.args
        special = Arguments(
            eos_token=args.eos_token,
            pad_token=args.pad_token,
            chat_template_path=args.chat_template_path,
        )
        self._settings = hashlib.sha256(
            msgspec.json.encode(replace(section, args=special))
        ).hexdigest()
        self._origin = {"commit": source.commit, "config_sha256": source.config_sha256}
        self._packed = torch.empty(0, dtype=torch.uint8)

    def record(self, config: Any, generation: Any, lora: Any) -> None:
        """Save the tokenizer and these configurations, of which the last two may be None."""
        with tempfile.TemporaryDirectory() as scratch:
            self.tokenizer.save_pretrained(scratch)
            paths = sorted(one for one in Path(scratch).rglob("*") if one.is_file())
            files = {one.relative_to(scratch).as_posix(): one.read_bytes() for one in paths}
        texts = (
            config.to_json_string(),
            generation and generation.to_json_string(),
            # Its sets have another order in each process.
            lora and json.dumps(lora.to_dict(), indent=2, sort_keys=True, default=sorted),
        )
        files |= {
            name: text.encode() for name, text in zip(_OF_THE_MODEL, texts, strict=True) if text
        }
        self._keep(files)

    def state_dict(self) -> dict[str, Any]:
        return {"format": FORMAT, "settings": self._settings, **self._origin, "files": self._packed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["settings"] != self._settings:
            return  # of another job, which init_from continues with other settings
        commit = state["commit"]
        advice = f"set huggingface.revision to {commit}" if commit else "restore its folder"
        self.problem = InvalidSpec(
            f"{FIELD}: {self._model} has changed since training began, and no longer has the same configuration. To continue "
            f"with init_from.job, {advice}.",
            field=FIELD,
        )
        if state["format"] != FORMAT or state["config_sha256"] != self._origin["config_sha256"]:
            return
        packed = state["files"].cpu()
        # Another job may have had the same settings, and a dataset with other classes.
        if not torch.equal(packed, self._packed) and _classes(packed) == _classes(self._packed):
            files = unpacked(packed)
            with tempfile.TemporaryDirectory() as scratch:
                write(files, Path(scratch))
                self.tokenizer = transformers.AutoTokenizer.from_pretrained(
                    scratch, trust_remote_code=False
                )
            self._keep(files)
            say(
                f"{FIELD}: {self._model} differs on this node; the job keeps the tokenizer that it began with."
            )
        self._origin["commit"], self.problem = commit, None

    def _keep(self, files: dict[str, bytes]) -> None:
        self._packed = torch.frombuffer(bytearray(msgspec.msgpack.encode(files)), dtype=torch.uint8)


def unpacked(packed: Tensor) -> dict[str, bytes]:
    """The contents of the files by their names."""
    return msgspec.msgpack.decode(packed.numpy().tobytes(), type=dict[str, bytes])


def _classes(packed: Tensor) -> Any:
    return json.loads(unpacked(packed)["config.json"]).get("id2label")


def write(files: Mapping[str, bytes], folder: Path, *, without: Iterable[str] = ()) -> None:
    """Raises ValueError for a name that leads out of ``folder``: a checkpoint may be somebody else's."""
    for name in files.keys() - set(without):
        path = (folder / name).resolve()
        if not path.is_relative_to(folder.resolve()):
            raise ValueError(f"{name!r} is no name of a file within a model's folder")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[name])
