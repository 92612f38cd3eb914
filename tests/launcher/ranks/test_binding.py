"""``--numa-binding`` gives each rank the CPUs that the installed torch chooses."""

import os

import pytest

pytestmark = pytest.mark.slow

PRINTS_CPUS = "say(f'{rank}: {sorted(os.sched_getaffinity(0))}')"
HAS_GPUS = """
import os, sys
if sys.argv == ["-c", "node", "2"]:
    import torch.numa.binding as binding
    cpus = sorted(os.sched_getaffinity(0))
    binding._get_numa_node_index_for_gpu_index = lambda *, gpu_index: gpu_index
    binding._get_numa_node_index_for_device_index = lambda *, device_index: device_index
    binding._get_allowed_logical_cpu_indices_for_numa_node = lambda *, numa_node_index: {cpus[-numa_node_index]}
"""


def test_each_rank_runs_near_its_gpu(launch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HAS_GPUS)
    line = "--nproc-per-node 2 --numa-binding node script.py"
    run = launch(line, PRINTS_CPUS, env={"PYTHONPATH": str(tmp_path)})
    run.exits(0)
    cpus = sorted(os.sched_getaffinity(0))
    assert sorted(run.out.splitlines()) == [f"0: {cpus[:1]}", f"1: {cpus[-1:]}"], run.err


def test_without_gpus_the_ranks_run_unbound(launch):
    run = launch("--numa-binding node script.py", PRINTS_CPUS, env={"CUDA_VISIBLE_DEVICES": ""})
    run.exits(0)
    assert run.out == f"0: {sorted(os.sched_getaffinity(0))}\n"
    assert "--numa-binding has no effect" in run.err
    assert "TypeError" not in run.err
