"""Installs a chosen build of torch into the environment of the Python that runs this file.

``make venv``, ``distroml up``, ``install.sh`` and the image all run it before DistroML is installed, so it imports only the
standard library. If it is interrupted, running it again finishes the work.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Final

PYTORCH_INDEX: Final = "https://download.pytorch.org/whl/{build}"
NEWEST_ROCM: Final = "rocm7.2"
"""For which PyTorch builds the version that ``constraints.txt`` pins."""
IMPORT_TIMEOUT_S: Final = 600

_NAME: Final = re.compile(r"cpu|xpu|cu\d{3}|rocm\d+(\.\d+)+")
_GPU_LIBRARY: Final = re.compile(r"(nvidia|cuda|amd|rocm|(pytorch[-_])?triton)([-_]|\Z)", re.I)
_BESIDE_TORCH: Final = re.compile(r"(amd-|rocm|(pytorch-)?triton-)|[^;]*\+", re.I)
"""Requirements that only the build's index has. On PyPI such a name may be a stranger's."""


class BuildError(Exception):
    """What is wrong, and what to do."""


@dataclass(frozen=True)
class Build:
    name: str
    """As in torch's version, after the plus sign; empty for whichever the index has."""
    index: str
    """Empty for those that pip is set to use."""


def parse(text: str, index: str = PYTORCH_INDEX) -> Build:
    """The build that a user means by a name or by the URL of an index.

    Args:
        index: where builds with a name come from; ``{build}`` stands for the name.
    """
    if re.match(r"\w+://[^/]*@", text):
        raise BuildError("the URL of torch's index would be saved; put its login in ~/.netrc.")
    if re.fullmatch(r"(https?://[^/\s]|file:///)\S*", text):
        if index != PYTORCH_INDEX:
            raise BuildError("two indexes are given for torch; give the build by its name.")
        return Build("", text)
    name = NEWEST_ROCM if text == "rocm" else text
    if not _NAME.fullmatch(name):
        raise BuildError(
            f"{text!r} is not a build of torch. Give cpu, cu126, cu130, rocm, another of PyTorch's names such as "
            "rocm7.1, or the URL of a package index."
        )
    return Build(name, index.replace("{build}", name))


def pinned_version(constraints: str) -> str:
    """Of torch, from the text of a ``constraints.txt``."""
    if found := re.search(r"^torch==([\w.]+)", constraints, re.MULTILINE):
        return found[1]
    raise BuildError(
        "nothing pins the version of torch. Put DistroML's constraints.txt beside its wheel."
    )


def install_torch(build: Build, version: str) -> None:
    """Without what it requires. Another build is removed only once this one is downloaded."""
    wanted = f"{version}+{build.name}" if build.name else version
    # The version does not tell which index a torch came from.
    origin = Path(sys.prefix, "torch-origin.txt")
    if build.name:
        if _installed("torch") == wanted:
            return
    elif origin.exists() and origin.read_text() == _origin(build, version):
        return
    with tempfile.TemporaryDirectory() as place:
        if not _pip("download", "--no-deps", "-d", place, f"torch=={wanted}", only=build.index):
            raise BuildError(
                f"pip got no torch {wanted} for this Python and machine from {build.index or 'its index'}; nothing was "
                "changed. Choose a build that https://pytorch.org/get-started/ lists, or the URL of a mirror."
            )
        origin.unlink(missing_ok=True)
        # Those of different builds have other names and the same files, such as nvidia-nccl-cu12 and -cu13.
        if libraries := _gpu_libraries():
            _must("uninstall", "--yes", *libraries)
        _must("install", "--no-deps", "--force-reinstall", *map(str, Path(place).iterdir()))
    if not build.name:
        origin.write_text(_origin(build, version))


def install_requirements(build: Build, constraints: Path) -> None:
    """Most come from pip's own index, since PyTorch's lacks the pinned versions."""
    if beside := [one for one in metadata.requires("torch") or () if _BESIDE_TORCH.match(one)]:
        _must("install", *beside, only=build.index)
    _must("install", "-c", str(constraints), f"torch=={_installed('torch')}")


def describe_installed() -> str:
    """Import torch, which fails if one of its libraries is missing or is of another build."""
    program = "from torch import __version__, version as v; print(__version__, v.cuda, v.hip)"
    done = subprocess.run(
        [sys.executable, "-I", "-c", program],
        capture_output=True,
        errors="replace",
        timeout=IMPORT_TIMEOUT_S,
    )
    if done.returncode:
        why = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
        raise BuildError(
            f"torch {_installed('torch')} cannot be imported ({why}). Choose another build, or remove {sys.prefix} "
            "and try again."
        )
    version, cuda, hip = done.stdout.split()[-3:]
    device = f"ROCm {hip}" if hip != "None" else f"CUDA {cuda}" if cuda != "None" else ""
    return f"torch {version} is installed, with {device or 'neither CUDA nor ROCm'}."


def _origin(build: Build, version: str) -> str:
    return f"{build.index} {version} {_installed('torch')}\n"


def _installed(package: str) -> str:
    """Its version, or nothing."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _gpu_libraries() -> list[str]:
    """Those that the installed torch has brought, directly or through each other."""
    found: list[str] = []
    left = ["torch"] if _installed("torch") else []
    while left:
        for requirement in metadata.requires(left.pop()) or ():
            name = re.split(r"[^\w.-]", requirement)[0]
            if _GPU_LIBRARY.match(name) and name not in found and _installed(name):
                found.append(name)
                left.append(name)
    return found


def _pip(*words: str, only: str = "") -> bool:
    """Whether it succeeded. With ``only``, no other index that pip's settings name can answer with another build."""
    command = [sys.executable, "-I", "-m", "pip", "--disable-pip-version-check", "--quiet", *words]
    with tempfile.TemporaryDirectory() as empty:
        # pip passes over a variable that is empty, so each gets a value that adds nothing.
        sources = {"PIP_INDEX_URL": only, "PIP_EXTRA_INDEX_URL": only, "PIP_FIND_LINKS": empty}
        environ = {**os.environ, **(sources if only else {})}
        return subprocess.run(command, env=environ, stdin=subprocess.DEVNULL).returncode == 0


def _must(*words: str, only: str = "") -> None:
    if not _pip(*words, only=only):
        raise BuildError(f"'pip {words[0]}' failed, as it says above. Try again.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", help="cpu, cu126, cu130, rocm, or the URL of an index")
    parser.add_argument("constraints", type=Path, help="the file that pins torch")
    parser.add_argument("--index", default=PYTORCH_INDEX, help="a mirror; if empty, pip's index")
    parser.add_argument("--no-deps", action="store_true", help="leave out what torch requires")
    options = parser.parse_args()
    try:
        build = parse(options.build, options.index)
        install_torch(build, pinned_version(options.constraints.read_text()))
        if not options.no_deps:
            install_requirements(build, options.constraints)
            print(describe_installed())
    except (BuildError, OSError, subprocess.TimeoutExpired) as error:
        sys.exit(f"The build of torch: {error}")


if __name__ == "__main__":
    main()
