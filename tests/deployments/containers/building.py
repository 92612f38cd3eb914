"""Builds images from the package sources that this machine's apt and pip are set to."""

import ast
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.deploy.torch_build import pinned_version
from tests.deployments.tools import ROOT, program

BASE = "localhost/base"
BUILD_LIMIT_S = 1800
DOCKERFILE = "deploy/image/Dockerfile"


def output_of(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=300).stdout


def require_cpu_torch():
    """Skip unless pip finds torch's build for CPUs for the host's own Python, which the base image has too."""
    major, minor = re.findall(r"\d+", output_of("/usr/bin/python3", "-V"))[:2]
    pin = pinned_version((ROOT / "constraints.txt").read_text(), (int(major), int(minor)))
    listing = ["index", "versions", f"--python-version={major}.{minor}", "torch"]
    if f"{pin}+cpu" not in output_of(sys.executable, "-m", "pip", *listing):
        pytest.skip(f"pip finds no torch {pin}+cpu; name PyTorch's index in PIP_EXTRA_INDEX_URL")


def build_base(podman):
    """Debian with its Python, in place of the image ``python``."""
    system = platform.freedesktop_os_release()
    if system["ID"] != "debian":
        pytest.skip("the base image is made from the package sources of a Debian host")
    patterns = ("sources.list", "sources.list.d/debian*.sources")
    sources = [file for pattern in patterns for file in Path("/etc/apt").glob(pattern)]
    settings = podman.directory / "apt.conf"
    settings.write_text(output_of("apt-config", "dump", "Acquire::http", "Acquire::https"))
    root = podman.directory / "base"
    podman.on_host(
        program("mmdebstrap"),
        "--variant=apt",
        "--include=ca-certificates,netbase,passwd,python-is-python3,python3-venv",
        "--dpkgopt=force-unsafe-io",
        f"--aptopt={settings}",
        *(system["VERSION_CODENAME"], root, *sources),
        online=True,
        limit_s=BUILD_LIMIT_S,
    )
    add_files(podman, "scratch", root, BASE, "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin")


def add_files(podman, parent, root, name, *settings):
    """Makes the image ``name`` of another and the directory ``root``, which is then removed."""
    container = podman.on_host("buildah", "from", "--pull=never", parent).stdout.strip()
    podman.on_host("buildah", "add", container, root, "/")
    podman.on_host("buildah", "config", *settings, container)
    podman.on_host("buildah", "commit", "--rm", container, name)
    shutil.rmtree(root)


def build(podman, checkout, name, *options):
    """Builds the project's Dockerfile as it is."""
    podman.on_host(
        *("buildah", "build", "--layers", "--format=docker", "--pull=never"),
        *("--isolation=chroot", "--network=host", *_pip_volumes(podman.directory)),
        *(f"--build-arg=BASE_IMAGE={BASE}", "--build-arg=TORCH_INDEX=", *options),
        *(f"--file={checkout / DOCKERFILE}", f"--tag={name}", checkout),
        online=True,
        limit_s=BUILD_LIMIT_S,
    )


def _pip_volumes(directory):
    """Gives a build the settings of this machine's pip, and the files that they name."""
    listed = output_of(sys.executable, "-m", "pip", "config", "list")
    settings = {
        name: ast.literal_eval(value).split()
        for section in ("global", "install", ":env:")  # the later one wins
        for name, value in re.findall(rf"^{section}\.(.+?)=(.*)", listed, re.MULTILINE)
    }
    file = directory / "pip.conf"
    lines = [f"{name} = {' '.join(words)}\n" for name, words in settings.items()]
    file.write_text("".join(["[global]\n", *lines]))
    paths = {
        path.parent if name.endswith("index-url") else path  # an index links to files beside it
        for name, words in settings.items()
        for word in words
        if (path := Path(word.removeprefix("file://"))).is_absolute() and path.exists()
    }
    return [f"--volume={file}:/etc/pip.conf:ro", *(f"--volume={p}:{p}:ro" for p in sorted(paths))]
