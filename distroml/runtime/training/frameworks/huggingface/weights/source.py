"""Locates, downloads and fingerprints the pretrained model on this node."""

from __future__ import annotations

import hashlib
import os
import re
from concurrent.futures import Future, wait
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

from huggingface_hub import constants, errors, get_token, snapshot_download, try_to_load_from_cache
from huggingface_hub.utils.tqdm import disable_progress_bars

from distroml.errors import DistroMLError, InvalidSpec
from distroml.runtime.datasets.reading import threads, waits
from distroml.spec.frameworks.huggingface_section import HuggingFace

FIELD: Final = "huggingface.model"
SAMPLED_BLOCKS, BLOCK_BYTES = 256, 4096
"""The number and size of blocks hashed per weights file. Hashing whole files would delay every recovery."""

_TEXTS: Final = ["*.json", "*.txt", "*.model", "*.spm", "*.codes", "*.tiktoken", "*.jinja"]
_WEIGHTS: Final = (["model.safetensors", "model*-of-*.safetensors"], ["pytorch_model*.bin"])
"""Weight file patterns in order of preference. Repositories often have copies in several formats."""


@dataclass(frozen=True)
class Source:
    """A pretrained model's local directory and the digests that identify its version."""

    folder: Path
    commit: str | None
    """The hub commit, or None for a local directory."""
    config_sha256: str
    weights_sha256: str
    """A digest of the weight files' names, sizes and evenly spaced sample blocks."""


def fetch(section: HuggingFace) -> Source:
    """Return the job's pretrained model, downloading it into the hub cache if necessary.

    Raises:
        InvalidSpec: there is no such model, or it is incomplete, or access to it is denied.
        DistroMLError: the hub cannot be reached, or the download exceeds the limit of a wait for data.
    """
    folder = Path(section.model).expanduser() if section.is_folder else _awaited_download(section)
    return described(section, folder)


def described(section: HuggingFace, folder: Path) -> Source:
    """Compute the digests of the pretrained model in ``folder``. Raise ``InvalidSpec`` if files are missing."""
    if not folder.is_dir():
        raise refusal(section, "is no folder on this node; every node needs it")
    if not (folder / "config.json").is_file():
        is_adapter = (folder / "adapter_config.json").exists()
        advice = "; it is a LoRA, which 'checkpoint export --merge' adds to its base" * is_adapter
        raise refusal(section, f"has no config.json{advice}")
    weights = next(filter(None, (_files(folder, kind) for kind in _WEIGHTS)), None)
    if weights is None:
        raise refusal(section, "has neither model.safetensors nor pytorch_model.bin")
    config = hashlib.sha256((folder / "config.json").read_bytes()).hexdigest()
    return Source(folder, None if section.is_folder else folder.name, config, _sampled(weights))


def at_hand(section: HuggingFace, commit: str | None) -> Path | None:
    """Return the model's directory if it is available without a download, else None."""
    if section.is_folder:
        config: object = os.path.expanduser(f"{section.model}/config.json")
    else:
        config = try_to_load_from_cache(section.model, "config.json", revision=commit)
    return Path(config).parent if isinstance(config, str) and os.path.isfile(config) else None


def refusal(section: HuggingFace, why: str) -> InvalidSpec:
    return InvalidSpec(f"{FIELD}: {section.model} {why}.", field=FIELD)


def _awaited_download(section: HuggingFace) -> Path:
    """Download the model while reporting a data wait, so that the start timeout does not interrupt it."""
    folder: Future[Path] = Future()

    def work() -> None:
        try:
            folder.set_result(download(section))
        except Exception as error:
            folder.set_exception(error)

    threads.start(work)
    waits.wait_until(
        lambda seconds: bool(wait([folder], seconds).done),
        lambda: "the model",
        lambda: f"{section.model} is being downloaded.",
    )
    return folder.result()


def download(section: HuggingFace, *, with_weights: bool = True) -> Path:
    """Download the model into the hub cache and return its directory. Raise the same errors as ``fetch``."""
    disable_progress_bars()
    try:
        folder = Path(
            snapshot_download(section.model, revision=section.revision, allow_patterns=_TEXTS)
        )
        for kind in _WEIGHTS if with_weights else ():
            # Pin the commit, since the branch may move between two requests.
            snapshot_download(section.model, revision=folder.name, allow_patterns=kind)
            if _files(folder, kind):
                break
    except errors.HFValidationError:
        raise refusal(section, "is no valid name of a model on the hub") from None
    except errors.GatedRepoError:
        raise refusal(
            section, "is gated: accept its terms, and give the job the secret HF_TOKEN"
        ) from None
    except errors.RevisionNotFoundError:
        raise refusal(section, f"has no revision {section.revision!r}") from None
    except errors.RepositoryNotFoundError:
        raise refusal(
            section,
            "is not on the hub. A private model needs the secret HF_TOKEN, and a folder its absolute path",
        ) from None
    except OSError as error:
        if (denial := _denial(error)) is not None:
            raise refusal(section, denial) from None
        raise DistroMLError(
            f"{FIELD}: {section.model} could not be downloaded from {_endpoint()}: {error}"
        ) from error
    return folder


def _denial(error: OSError) -> str | None:
    """Return advice if the error means that access was denied, else None.

    This checks the HTTP status, because mirrors omit the hub's error codes and the client treats a 403 as an outage.
    """
    # Before version 1, the client also raises an HTTP error for an outage, but one without a response.
    responses = (getattr(cause, "response", None) for cause in (error, error.__cause__))
    status = next((response.status_code for response in responses if response is not None), None)
    if status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return None
    advice = (
        "Replace the secret HF_TOKEN with a token of that server that may read the model"
        if get_token()
        else "Store a token of that server as the secret HF_TOKEN, and add 'secrets: [HF_TOKEN]' to the job"
    )
    return f"is denied by {_endpoint()} (HTTP {status}). Check the name. {advice}"


def _endpoint() -> str:
    """Return the hub's URL with any credentials removed."""
    return re.sub(r"//[^/]*@", "//", constants.ENDPOINT)


def _files(folder: Path, patterns: list[str]) -> list[Path]:
    return sorted(path for pattern in patterns for path in folder.glob(pattern))


def _sampled(files: list[Path]) -> str:
    digest = hashlib.sha256()
    for path in files:
        size = path.stat().st_size
        digest.update(f"{path.name} {size}".encode())
        with path.open("rb", buffering=0) as file:
            for offset in range(0, size, max(BLOCK_BYTES, size // SAMPLED_BLOCKS)):
                file.seek(offset)
                digest.update(file.read(BLOCK_BYTES))
    return digest.hexdigest()
