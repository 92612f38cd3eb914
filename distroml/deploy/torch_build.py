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
"""The build that ``rocm`` stands for. It must exist for the torch version pinned in ``constraints.txt``."""
IMPORT_TIMEOUT_S: Final = 600

_NAME: Final = re.compile(r"cpu|xpu|cu\d{3}|rocm\d+(\.\d+)+")
_PIN: Final = re.compile(r'^torch==([\w.]+)(?:; python_version (<|>=) "(\d+)\.(\d+)")?', re.M)
_GPU_LIBRARY: Final = re.compile(r"(nvidia|cuda|amd|rocm|(pytorch[-_])?triton)([-_]|\Z)", re.I)
_BESIDE_TORCH: Final = re.compile(r"(amd-|rocm|(pytorch-)?triton-)|[^;]*\+", re.I)
"""The pattern of torch requirements that must come from the build's own index.

On PyPI, the same names could belong to an untrusted publisher.
"""


class BuildError(Exception):
    """A failure to select or install a torch build, with a message that suggests a fix."""


@dataclass(frozen=True)
class Build:
    name: str
    """The local version label, such as ``cu126``. If empty, any build on the index is accepted."""
    index: str
    """The URL of the package index. If empty, pip's configured indexes are used."""


def parse(text: str, index: str = PYTORCH_INDEX) -> Build:
    """Parse a torch build given by name, such as ``cu126``, or by the URL of a package index.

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


def pinned_version(constraints: str, python: tuple[int, int] = sys.version_info[:2]) -> str:
    """Return the torch version that the contents of a ``constraints.txt`` pin for a version of Python."""
    for version, comparison, major, minor in _PIN.findall(constraints):
        if not comparison or (python < (int(major), int(minor))) == (comparison == "<"):
            return str(version)
    raise BuildError(
        "nothing pins the version of torch. Put DistroML's constraints.txt beside its wheel."
    )


def install_torch(build: Build, version: str) -> None:
    """Install a torch build without its dependencies, unless it is already installed.

    The previous build is removed only after the download has succeeded.
    """
    wanted = f"{version}+{build.name}" if build.name else version
    # The version does not tell which index a torch came from.
    origin = Path(sys.prefix, "torch-origin.txt")
    if build.name:
        if _installed("torch") == wanted:
            return
    elif origin.exists() and origin.read_text() == _origin(build, version):
        return
    with tempfile.TemporaryDirectory() as directory:
        if not _pip("download", "--no-deps", "-d", directory, f"torch=={wanted}", only=build.index):
            raise BuildError(
                f"pip got no torch {wanted} for this Python and machine from {build.index or 'its index'}; nothing was "
                "changed. Choose a build that https://pytorch.org/get-started/ lists, or the URL of a mirror."
            )
        origin.unlink(missing_ok=True)
        # GPU packages of different builds, such as nvidia-nccl-cu12 and -cu13, install the same files, so remove the
        # old ones first.
        if libraries := _gpu_libraries():
            _must("uninstall", "--yes", *libraries)
        _must("install", "--no-deps", "--force-reinstall", *map(str, Path(directory).iterdir()))
    if not build.name:
        origin.write_text(_origin(build, version))


def install_requirements(build: Build, constraints: Path) -> None:
    """Install the dependencies of the installed torch.

    Most come from pip's default index, since PyTorch's does not have the pinned versions.
    """
    if build_specific := [
        requirement
        for requirement in metadata.requires("torch") or ()
        if _BESIDE_TORCH.match(requirement)
    ]:
        _must("install", *build_specific, only=build.index)
    _must("install", "-c", str(constraints), f"torch=={_installed('torch')}")


def describe_installed() -> str:
    """Import torch in a subprocess, and return a sentence with its version and GPU support.

    Raise BuildError if the import fails, as it does when a library is missing or from another build.
    """
    program = "from torch import __version__, version as v; print(__version__, v.cuda, v.hip)"
    result = subprocess.run(
        [sys.executable, "-I", "-c", program],
        capture_output=True,
        errors="replace",
        timeout=IMPORT_TIMEOUT_S,
    )
    if result.returncode:
        why = result.stderr.strip().rpartition("\n")[2] or f"exit code {result.returncode}"
        raise BuildError(
            f"torch {_installed('torch')} cannot be imported ({why}). Choose another build, or remove {sys.prefix} "
            "and try again."
        )
    version, cuda, hip = result.stdout.split()[-3:]
    device = f"ROCm {hip}" if hip != "None" else f"CUDA {cuda}" if cuda != "None" else ""
    return f"torch {version} is installed, with {device or 'neither CUDA nor ROCm'}."


def _origin(build: Build, version: str) -> str:
    return f"{build.index} {version} {_installed('torch')}\n"


def _installed(package: str) -> str:
    """Return a package's installed version, or "" if it is not installed."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _gpu_libraries() -> list[str]:
    """Return the installed GPU packages that torch requires, directly or through each other."""
    libraries: list[str] = []
    pending = ["torch"] if _installed("torch") else []
    while pending:
        for requirement in metadata.requires(pending.pop()) or ():
            name = re.split(r"[^\w.-]", requirement)[0]
            if _GPU_LIBRARY.match(name) and name not in libraries and _installed(name):
                libraries.append(name)
                pending.append(name)
    return libraries


def _pip(*words: str, only: str = "") -> bool:
    """Run pip and return whether it succeeded.

    ``only`` restricts pip to that index, so that no other configured index can supply a different build.
    """
    command = [sys.executable, "-I", "-m", "pip", "--disable-pip-version-check", "--quiet", *words]
    with tempfile.TemporaryDirectory() as empty:
        # pip ignores empty variables, so override each with a value that adds no source.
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
    parser.add_argument(
        "--index",
        default=PYTORCH_INDEX,
        help="URL of a PyTorch index mirror; if empty, use pip's index",
    )
    parser.add_argument(
        "--no-deps", action="store_true", help="do not install torch's dependencies"
    )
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
