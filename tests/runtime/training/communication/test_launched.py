"""``distroml.communicator()`` in programs that a launcher starts."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch.distributed as c10d

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.launched import choose_backend
from tests.runtime.training.communication import all_calls
from tests.standin import Host
from tests.standin.running import run_on
from tests.warm import client

PROGRAM = [sys.executable, str(Path(__file__).with_name("all_calls.py"))]
TIMEOUT_S = 240
MPIRUN = {"OMPI_COMM_WORLD_SIZE": "2"}
TORCHRUN = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}


@pytest.mark.parametrize(
    ("environ", "gpus", "backend"),
    [
        ({}, 0, "gloo"),
        (TORCHRUN, 1, "gloo"),
        (TORCHRUN, 2, "nccl"),
        (MPIRUN, 2, "mpi"),
        (MPIRUN | TORCHRUN, 0, "gloo"),
    ],
)
def test_the_environment_chooses(environ: dict[str, str], gpus: int, backend: str) -> None:
    assert choose_backend("auto", environ, gpus=gpus, has_mpi=True) == backend


@pytest.mark.parametrize(
    ("wanted", "environ", "has_mpi", "said"),
    [
        ("ucc", {}, True, "no backend 'ucc'"),
        ("auto", MPIRUN, False, "built without MPI"),
        ("mpi", TORCHRUN, True, "only processes that mpirun started"),
        ("gloo", MPIRUN, True, "start the program with torchrun"),
        ("nccl", TORCHRUN, True, "2 in all, and finds 0"),
    ],
)
def test_what_cannot_be_had_is_refused(
    wanted: str, environ: dict[str, str], has_mpi: bool, said: str
) -> None:
    with pytest.raises(DistroMLError, match=said):
        choose_backend(wanted, environ, gpus=0, has_mpi=has_mpi)


def output_of(command: list[str], environ: dict[str, str]) -> str:
    return subprocess.check_output(command, env=os.environ | environ, text=True, timeout=TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize(("gpus", "backend"), [(0, "gloo"), (2, "nccl")])
def test_all_calls_work_with_the_variables_of_torchrun(
    tmp_path: Path, gpus: int, backend: str
) -> None:
    host = Host(tmp_path, gpus)
    if gpus:  # or both threads would start the process from which they fork
        client.name(host.environ())
    store = c10d.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    told = TORCHRUN | {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "GLOO_SOCKET_IFNAME": "lo",
    }

    def said_by(rank: str) -> str:
        place = told | {"RANK": rank, "LOCAL_RANK": rank}
        if gpus:
            return run_on(host, all_calls.__name__, **place)
        return output_of(PROGRAM, place | {"CUDA_VISIBLE_DEVICES": ""})

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(said_by, "01")) == [f"2 ranks on {backend}\n"] * 2


@pytest.mark.skipif(
    not (c10d.is_mpi_available() and shutil.which("mpirun")),
    reason="needs mpirun and a torch that was built with MPI",
)
def test_all_calls_work_under_mpirun() -> None:
    as_root = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    assert output_of(["mpirun", "-n", "2", *PROGRAM], as_root).count("2 ranks on mpi") == 2
