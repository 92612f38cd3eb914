"""Fetches from the pretrained model the files and weights that an export needs and a checkpoint omits.

These are the rest of a multimodal model whose language model was trained alone, and the ``base_files`` for checkpoints
of release d87c5ace. If the pretrained model is unavailable, the export uses only the checkpoint.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.runtime.training.frameworks.huggingface.weights import base_files, source
from distroml.spec.frameworks.huggingface_section import HuggingFace


class Origin:
    """Best-effort access to a checkpoint's pretrained model from the exporting machine.

    Args:
        state: the state dict of the checkpoint's ``Companions``.
        originals: the pretrained model's files that the checkpoint contains.
        may_be_part: whether the trained model may be part of a multimodal base. Only then are missing files downloaded.
    """

    def __init__(
        self,
        section: HuggingFace,
        state: Mapping[str, Any],
        originals: Mapping[str, bytes],
        *,
        may_be_part: bool,
    ) -> None:
        self._state = state
        self._section = replace(section, revision=state["commit"])
        self.files = originals or self._read_files(may_be_part)
        """The model's ``base_files``, taken from the checkpoint or else from the pretrained model."""

    def weights_folder(self) -> Path | None:
        """Return the model's folder, after a download if need be. Warns and returns None if that fails, or if it has changed."""
        digest = self.files.get(base_files.WEIGHTS_DIGEST, b"").decode()
        expected = self._state.get("weights_sha256", digest)
        try:
            folder = self._folder(with_weights=True)
            actual = source.described(self._section, folder).weights_sha256
        except DistroMLError as error:
            _warn(error)
            return None
        if expected and actual != expected:
            _warn(source.refusal(self._section, "has other weights than when the job began"))
            return None
        return folder

    def _read_files(self, may_be_part: bool) -> dict[str, bytes]:
        folder = source.at_hand(self._section, self._section.revision)
        if folder is None or not self._has_same_config(folder):
            if not may_be_part:
                return {}
            try:
                folder = self._folder(with_weights=False)
            except DistroMLError as error:
                _warn(error)
                return {}
        return base_files.read(folder) | {
            base_files.CONFIG: (folder / base_files.CONFIG).read_bytes()
        }

    def _folder(self, *, with_weights: bool) -> Path:
        section = self._section
        if section.is_folder:
            folder = source.at_hand(section, None)
        else:
            folder = source.download(section, with_weights=with_weights)
        if folder is None or not self._has_same_config(folder):
            raise source.refusal(section, "is not on this machine as it was when the job began")
        return folder

    def _has_same_config(self, folder: Path) -> bool:
        path = folder / base_files.CONFIG
        expected: str = self._state["config_sha256"]
        return path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() == expected


def _warn(why: DistroMLError) -> None:
    sys.stderr.write(
        "Warning: this export is only for the language model, which AutoModelForCausalLM loads. For the class of its "
        f"multimodal base, export again where that base is available. {why}\n"
    )
