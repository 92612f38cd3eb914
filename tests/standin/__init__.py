"""A stand-in for NVIDIA's GPUs, on which tests run the code written for accelerators.

The stand-in is a torch device (``device.cpp``, ``site/standin_gpu``) that computes with the CPU's kernels, so its
results equal the host's. It crashes host code that reads its memory, and refuses mixed devices, the host's generator,
use after a fork, and streams that share memory without an event. It cannot show NCCL's own faults, the determinism of
kernels, sparse tensors, reuse of freed memory across streams, or speed.

A process gets the device by importing torch with the variables of ``Host.environ``. The pytest process never does,
since torch would then use it as the accelerator in all other tests.
"""

from __future__ import annotations

import functools
import json
import os
import shlex
import shutil
import subprocess
import sys
import uuid
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from tests.standin.cache import cached

HERE = Path(__file__).parent
GPUS_VARIABLE = "STANDIN_GPUS"
MODEL = "Stand-in GPU"
Fault = Literal[
    "death-in-init",
    "death-at-first-message",
    "link-fails",
    "link-garbles",
    "send-raises",
    "bit-flips",
    "abort-hangs",
]


class Smi:
    """The GPUs of one host, as a mock of ``nvidia-smi`` lists them. Files in its directory say which are broken."""

    def __init__(
        self,
        directory: Path,
        gpus: int,
        model: str = MODEL,
        driver: str = "580.65.06",
        cuda: str = "13.0",
    ) -> None:
        (directory / "bin").mkdir(parents=True, exist_ok=True)
        self.directory, self.model = directory, model
        names = (f"{directory}/{index}" for index in range(gpus))
        self.uuids = [f"GPU-{uuid.uuid5(uuid.NAMESPACE_URL, name)}" for name in names]
        facts = {"uuids": self.uuids, "model": model, "driver": driver, "cuda": cuda}
        (directory / "host.json").write_text(json.dumps(facts))
        command = shlex.join(map(str, [sys.executable, "-IS", HERE / "nvidia_smi.py", directory]))
        program = directory / "bin" / "nvidia-smi"
        program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o755)
        self.path = os.pathsep.join([str(program.parent), os.environ["PATH"]])
        """A ``PATH`` that finds this host's fake ``nvidia-smi`` first."""

    def break_gpu(self, index: int, *, silently: bool = False) -> None:
        """Make each later wait for a GPU raise an ECC error, which ``nvidia-smi`` counts unless ``silently``."""
        self._mark(index, *(["silent"] if silently else []), "broken")

    def lose_gpu(self, index: int) -> None:
        """Make a GPU fall off the bus, so that it is broken and ``nvidia-smi`` prints an error in its place."""
        self._mark(index, "lost", "broken")

    def ask_for_reset(self, index: int) -> None:
        """Make ``nvidia-smi`` report the recovery action ``Reset`` for a GPU."""
        self._mark(index, "reset")

    def repair_gpu(self, index: int) -> None:
        for kind in ("broken", "silent", "lost", "reset"):
            (self.directory / f"{kind}-{self.uuids[index]}").unlink(missing_ok=True)

    def hang_driver(self) -> None:
        """Make all calls of ``nvidia-smi`` that begin from now on hang."""
        (self.directory / "hangs").touch()

    def break_driver(self) -> None:
        """Make ``nvidia-smi`` fail, as after an upgrade of the driver's packages without a reboot."""
        (self.directory / "fails").touch()

    def repair_driver(self) -> None:
        for name in ("hangs", "fails"):
            (self.directory / name).unlink(missing_ok=True)

    def _mark(self, index: int, *kinds: str) -> None:
        for kind in kinds:
            (self.directory / f"{kind}-{self.uuids[index]}").touch()


class Host(Smi):
    """The stand-in GPUs of one host."""

    def environ(self, *python_path: Path | str) -> dict[str, str]:
        """Return the environment variables with which a process finds these GPUs and the modules in ``python_path``."""
        return {
            "PYTHONPATH": os.pathsep.join(map(str, [*python_path, installed()])),
            "PATH": self.path,
            GPUS_VARIABLE: ",".join(self.uuids),
            "STANDIN_HOST": str(self.directory),
            "STANDIN_MODEL": self.model,
        }

    def inject(self, fault: Fault) -> None:
        """Inject a fault once, into the first communicator of this host that reaches the fault's point."""
        (self.directory / f"fault-{fault}").touch()


@functools.cache
def installed() -> Path:
    """Build the device if needed, and return a ``PYTHONPATH`` directory in which torch finds its entry point."""
    sources, torch = sorted((HERE / "site").rglob("*.py")), version("torch")
    library = cached("standin-library", torch, [HERE / "device.cpp"], _compile) / "device.so"
    return cached("standin-site", torch, [*sources, library], functools.partial(_install, library))


def _compile(directory: Path) -> None:
    """Compile ``device.so`` into ``directory``. No rpath is needed, since torch loads its own libraries first."""
    spec = find_spec("torch")
    assert spec is not None
    torch = Path(str(spec.origin)).parent
    command = [os.environ.get("CXX", "g++"), "-std=c++20", "-O1", "-shared", "-fPIC"]
    command += [f"-I{torch}/include", f"{HERE}/device.cpp", "-o", f"{directory}/device.so"]
    subprocess.run([*command, f"-L{torch}/lib", "-lc10", "-ltorch_cpu"], check=True)


def _install(library: Path, directory: Path) -> None:
    shutil.copytree(HERE / "site", directory, dirs_exist_ok=True)
    shutil.copy(library, directory / "standin_gpu")
    metadata = directory / "standin_gpu-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: standin-gpu\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[torch.backends]\nstandin = standin_gpu:load\n")
