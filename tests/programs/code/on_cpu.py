"""Runs a module or script, as ``python`` would, after telling Accelerate and torchtitan that the CPU is an accelerator.

They refuse to shard without one. All else is their own code, with torch's FSDP over Gloo.
"""

import functools
import importlib
import os
import runpy
import sys
from types import SimpleNamespace

import torch
from torch.distributed import fsdp


def for_accelerate():
    from accelerate import DistributedType, PartialState
    from accelerate.state import AcceleratorState

    plain = AcceleratorState.__init__

    @functools.wraps(plain)
    def init(state, *arguments, fsdp_plugin=None, **named):
        plain(state, *arguments, fsdp_plugin=fsdp_plugin, **named)
        if fsdp_plugin is not None:
            state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
            state.fsdp_plugin = fsdp_plugin

    AcceleratorState.__init__ = init
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"


def for_torchtitan():
    torch._utils._get_available_device_type = lambda: "cpu"
    torch.cpu.get_device_name = lambda device: "CPU"
    torch.cpu.get_device_properties = lambda device: SimpleNamespace(total_memory=2**34)
    torch.cpu.memory_stats = lambda device: {}
    torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda: None
    # Only its mixtures of experts use these kernels, which need Triton.
    sys.modules["torchtitan.models.moe.kernels"] = SimpleNamespace(generate_permute_indices=None)
    # With a factor, FSDP would ask for an operation that Gloo lacks.
    fsdp.FSDPModule.set_gradient_divide_factor = lambda module, factor: None
    barrier = torch.distributed.barrier
    torch.distributed.barrier = lambda *arguments, device_ids=None: barrier(*arguments)


def for_deepspeed():
    """Leave out the extension for inference on CPUs, which DeepSpeed does not load on an accelerator either.

    Torch would compile it for minutes, under a lock file that a killed process leaves behind for all later runs.
    """
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None


(for_torchtitan if "torchtitan.train" in sys.argv else for_accelerate)()
if any("deepspeed" in word for word in sys.argv):
    for_deepspeed()
if sys.argv[1] == "-m":
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
