"""Stores a model's tokenizer and configuration files in the training state.

A checkpoint can therefore be exported without the pretrained model, and a worker that finds a newer revision of that
model still tokenizes like the other workers.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
import transformers
from torch import Tensor

from distroml.common.decoders import decode_msgpack
from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.huggingface.weights import base_files
from distroml.runtime.training.frameworks.huggingface.weights.settings import settings_sha256
from distroml.runtime.training.frameworks.huggingface.weights.source import FIELD, Source
from distroml.runtime.training.state import arithmetic_flags
from distroml.spec.frameworks.huggingface_section import HuggingFace

FORMAT: Final = 1
ADAPTER_CONFIG: Final = "adapter_config.json"
_OF_THE_MODEL: Final = ("config.json", "generation_config.json", ADAPTER_CONFIG)
_WEIGHTS: Final = "weights_sha256"
"""The state key for the digest of a LoRA adapter's base weights. It is missing from older states."""


class Companions:
    """A model's tokenizer and configuration files, checkpointed as a stateful attribute of the adapter."""

    def __init__(self, section: HuggingFace, source: Source, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.problem: InvalidSpec | None = None
        """The error to raise if the loaded state is unusable. Raising it during the load would only be logged."""
        self._section, self._source = section, source
        self._settings = settings_sha256(section)
        self._origin = {"commit": source.commit, "config_sha256": source.config_sha256}
        if section.lora is not None:
            self._origin[_WEIGHTS] = source.weights_sha256
        self._packed = torch.empty(0, dtype=torch.uint8)

    def record(
        self, config: Any, generation: Any, lora: Any, more: Mapping[str, bytes], *, is_part: bool
    ) -> None:
        """Serialize the tokenizer and the model, generation and LoRA configs into this object's state.

        ``generation`` and ``lora`` may be None.

        Args:
            more: additional files to store, by name.
            is_part: whether the trained model is only the language model of a multimodal base.
        """
        with tempfile.TemporaryDirectory() as scratch:
            self.tokenizer.save_pretrained(scratch)
            paths = sorted(path for path in Path(scratch).rglob("*") if path.is_file())
            files = {path.relative_to(scratch).as_posix(): path.read_bytes() for path in paths}
        texts = (
            config.to_json_string(),
            generation and generation.to_json_string(),
            lora and adapter_json(lora.to_dict()),
        )
        files |= {
            name: text.encode() for name, text in zip(_OF_THE_MODEL, texts, strict=True) if text
        }
        files |= more
        if arithmetic_flags.keeps_base_files():
            source = self._source
            originals = base_files.read(source.folder)
            originals = {name: data for name, data in originals.items() if name not in files}
            if is_part:
                originals[base_files.CONFIG] = (source.folder / base_files.CONFIG).read_bytes()
                originals[base_files.WEIGHTS_DIGEST] = source.weights_sha256.encode()
            files |= {base_files.PREFIX + name: data for name, data in originals.items()}
        self._keep(files)

    def state_dict(self) -> dict[str, Any]:
        return {"format": FORMAT, "settings": self._settings, **self._origin, "files": self._packed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # Different settings mean that the state comes from another job, through init_from.
        is_same = state["settings"] == self._settings
        has_lora = self._section.lora is not None
        if not is_same and not has_lora:
            return
        self.problem = self._changed(state, "no longer has the same configuration")
        if state["format"] != FORMAT or state["config_sha256"] != self._origin["config_sha256"]:
            return
        packed = state["files"].cpu()
        if not torch.equal(packed, self._packed):
            # Another job may have had the same settings, and a dataset with other classes.
            is_same = is_same and _classes(packed) == _classes(self._packed)
            if is_same:
                self._adopt(unpacked(packed))
        self.problem = self._keep_base(state, is_same=is_same) if has_lora else None
        self._origin["commit"] = state["commit"]

    def _adopt(self, files: dict[str, bytes]) -> None:
        if base_files.split(files)[0] == base_files.split(unpacked(self._packed))[0]:
            self._keep(files)  # as from a release that kept no originals
            return
        with tempfile.TemporaryDirectory() as scratch:
            write(files, Path(scratch))
            self.tokenizer = transformers.AutoTokenizer.from_pretrained(
                scratch, trust_remote_code=False
            )
        self._keep(files)
        say(
            f"{FIELD}: {self._section.model} differs on this node; the job keeps the tokenizer that it began with."
        )

    def _keep_base(self, state: Mapping[str, Any], *, is_same: bool) -> InvalidSpec | None:
        """Make the LoRA adapter's config name the base model in ``state``, or return an error if it cannot."""
        section, source, commit = self._section, self._source, state["commit"]
        has_other_files = state.get(_WEIGHTS, source.weights_sha256) != source.weights_sha256
        has_changed = commit != source.commit or has_other_files
        if not is_same:
            # A local directory has no revision to refer to, and a job that pins a commit requires exactly that commit.
            if has_changed and (section.is_folder or section.revision == source.commit):
                return self._changed(state, "is not the base that the LoRA was trained on")
            files = unpacked(self._packed)
            own = json.loads(files[ADAPTER_CONFIG])
            bias = json.loads(unpacked(state["files"].cpu()).get(ADAPTER_CONFIG, b"{}")).get("bias")
            if bias not in ("none", own["bias"]):
                field = "huggingface.lora.bias"
                return InvalidSpec(
                    f"{field} must be {bias}: the job of init_from has trained those biases, and the adapter would lack them.",
                    field=field,
                )
            text = adapter_json(own | {"revision": commit})
            self._keep(files | {ADAPTER_CONFIG: text.encode()})
        if has_changed:
            then = (
                f"its adapter names revision {commit}"
                if commit
                else "its adapter needs that folder as it was; 'checkpoint export --merge' does not"
            )
            say(
                f"{FIELD}: {section.model} has changed. The job keeps the frozen weights that the LoRA began with, and {then}."
            )
        self._origin.pop(_WEIGHTS, None)
        if _WEIGHTS in state:
            self._origin[_WEIGHTS] = state[_WEIGHTS]
        return None

    def _changed(self, state: Mapping[str, Any], how: str) -> InvalidSpec:
        commit = state["commit"]
        advice = f"set huggingface.revision to {commit}" if commit else "restore its folder"
        return InvalidSpec(
            f"{FIELD}: {self._section.model} has changed since training began, and {how}. To continue with init_from.job, "
            f"{advice}.",
            field=FIELD,
        )

    def _keep(self, files: dict[str, bytes]) -> None:
        self._packed = torch.frombuffer(bytearray(msgspec.msgpack.encode(files)), dtype=torch.uint8)


def adapter_json(settings: Mapping[str, Any]) -> str:
    """Return the text of an adapter_config.json. Sets are sorted, since they have another order in each process."""
    return json.dumps(settings, indent=2, sort_keys=True, default=sorted)


def unpacked(packed: Tensor) -> dict[str, bytes]:
    """Unpack a byte tensor into file contents keyed by name."""
    return decode_msgpack(packed.numpy().tobytes(), type=dict[str, bytes])


def _classes(packed: Tensor) -> Any:
    return json.loads(unpacked(packed)["config.json"]).get("id2label")


def write(files: Mapping[str, bytes], folder: Path, *, without: Iterable[str] = ()) -> None:
    """Write files into ``folder``. Raise ``ValueError`` if a name escapes it, as checkpoints are untrusted."""
    for name in files.keys() - set(without):
        path = (folder / name).resolve()
        if not path.is_relative_to(folder.resolve()):
            raise ValueError(f"{name!r} is no name of a file within a model's folder")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[name])
