"""The forms of torchrun's command line that well-known projects use with Slurm, Kubeflow and SkyPilot."""

import os
import shlex
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from distroml.launcher import options
from distroml.launcher.cluster import Cluster, Host
from distroml.launcher.ranks.commands import greeting_for
from distroml.launcher.rendezvous.options import options_of
from distroml.runtime.script.inside.injected.line import ENDPOINT_PORT
from distroml.runtime.script.worker.processes.torchrun_env import of_role


class Form(NamedTuple):
    text: str
    """The line, after any variables."""
    hosts: tuple[int, int]
    endpoint: tuple[str, int] | None
    """Where torchrun has its store, unless that is a random port."""

    def split(self) -> tuple[list[str], dict[str, str]]:
        words, environ = shlex.split(self.text), {}
        while words[0].startswith("PET_"):
            name, _, environ[name] = words.pop(0).partition("=")
        return words, environ


C10D = "--nnodes 2 --rdzv_backend c10d"
FORMS = {
    "slurm, a random id": Form(
        f"{C10D} --rdzv_id 31337 --rdzv_endpoint 10.0.0.1:29500 t.py 50 10",
        (2, 2),
        ("10.0.0.1", 29500),
    ),
    "slurm, the host as role": Form(
        f"{C10D} --rdzv_endpoint gpu-1:6000 --max_restarts 0 --role gpu-2: --tee 3 t.py",
        (2, 2),
        ("gpu-1", 6000),
    ),
    "slurm, no port": Form(f"{C10D} --rdzv_endpoint=gpu-1 t.py", (2, 2), ("gpu-1", 29400)),
    "slurm, a node rank with c10d": Form(
        f"{C10D} --node_rank 5 --master_port 1 --rdzv_endpoint gpu-1i:7 --rdzv_conf=is_host=False t.py",
        (2, 2),
        ("gpu-1i", 7),
    ),
    "static, with the keys of c10d": Form(
        "--nnodes 4:4 --rdzv_backend=static --rdzv_endpoint=first:29400 --node_rank=3 --rdzv_id=9 "
        "--rdzv_conf=read_timeout=420,rdzv_backend=c10d t.py",
        (4, 4),
        ("first", 29400),
    ),
    "static, an endpoint but no backend": Form(
        "--nnodes=2 --node-rank=1 --rdzv-endpoint=job_0.svc:1234 t.py", (2, 2), ("job_0.svc", 1234)
    ),
    "static, abbreviated": Form(
        "--nproc_per 8 --nnode 2 --node_r 1 --master_a 10.0.0.1 t.py", (2, 2), ("10.0.0.1", 29500)
    ),
    "static, IPv6": Form(
        "--nnodes 2 --master_addr [fd00::1] --master_port 8008 --local-addr fd00::2 t.py",
        (2, 2),
        ("fd00::1", 8008),
    ),
    "skypilot, the first host": Form(
        f"{C10D} --rdzv_endpoint=localhost:29500 --rdzv_id sky-2025-01-01-00-00_train_1 t.py",
        (2, 2),
        ("localhost", 29500),
    ),
    "kubeflow, trainer": Form(
        "PET_NNODES=2 PET_NPROC_PER_NODE=auto PET_NODE_RANK=1 PET_MASTER_ADDR=job-node-0-0.job "
        "PET_MASTER_PORT=29500 -m pkg.t",
        (2, 2),
        ("job-node-0-0.job", 29500),
    ),
    "kubeflow, elastic": Form(
        "PET_NNODES=1:3 PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=job-worker-0:23456 PET_MAX_RESTARTS=100 "
        "PET_RDZV_CONF= PET_LOG_DIR= t.py",
        (1, 3),
        ("job-worker-0", 23456),
    ),
    "an option hides an empty variable": Form("PET_NNODES= --nnodes 1:1 t.py", (1, 1), None),
    "one host, a port": Form("--master_port 20001 t.py", (1, 1), ("127.0.0.1", 20001)),
    "one host, one rank shown": Form(
        "--rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank --tee 3 "
        "-m pkg.t --module m",
        (1, 1),
        None,
    ),
    "standalone, with options that it overrides": Form(
        "--standalone --nnodes=1 --node_rank 1 --master_port 5 --rdzv_backend etcd t.py",
        (1, 1),
        None,
    ),
}


def greeting_of(words, environ, ranks=1):
    line = options.parse(words, environ)
    return greeting_for(line, Host(Path("private"), ranks, environ), Cluster(run_id="7"), "python")


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_real_line_is_understood(form):
    line = options.parse(*form.split())
    assert line.nnodes == form.hosts
    if form.hosts[1] > 1:
        endpoint = options_of(line).endpoint
        assert (endpoint.host, endpoint.port) == form.endpoint
    (rank,) = greeting_of(*form.split()).ranks
    assert rank.variables.get(ENDPOINT_PORT) == (form.endpoint and str(form.endpoint[1]))


@pytest.mark.integration
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_the_installed_torchrun_reads_it_alike(form, tmp_path):
    from torch.distributed import run
    from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

    words, environ = form.split()
    with (
        mock.patch.object(os, "environ", environ),
        mock.patch.object(run, "elastic_launch") as made,
    ):
        run.run(run.parse_args(["--log-dir", str(tmp_path), *words]))
    config = made.call_args.kwargs["config"]
    assert (config.min_nodes, config.max_nodes) == form.hosts
    endpoint = parse_rendezvous_endpoint(config.rdzv_endpoint, 29400)
    assert endpoint == (form.endpoint or ("localhost", 0))
    assert greeting_of(*form.split()).ranks[0].command[1:] == list(made().call_args.args)


@pytest.mark.parametrize(
    ("environ", "places"),
    [({}, "0/3 1/3 0/1 2/3"), ({"TORCH_ELASTIC_WORKER_IDENTICAL": "1"}, "0/4 1/4 2/4 3/4")],
)
def test_ranks_are_counted_within_their_role(environ, places):
    roles = [greeting_of(["--role", role, "t.py"], environ).role for role in "aa\udcffa"]
    found = [of_role(roles, rank) for rank in range(4)]
    assert [f"{one['ROLE_RANK']}/{one['ROLE_WORLD_SIZE']}" for one in found] == places.split()
