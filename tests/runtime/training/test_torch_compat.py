"""Private names of torch stand in one module, and its probe notices each one that is missing."""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training import torch_compat
from distroml.runtime.training.torch_compat import Part
from distroml.runtime.worker.startup.preloading import why_unfit
from tests.runtime.training.private_names import private_names

ROOT = Path(__file__).parents[3]
PACKAGE = ROOT / "distroml"
ADVICE = "DistroML is tested with torch 2.8 to 2.14."
WITH_TORCH = re.compile(r"runtime/(elastic|script|training|worker)/")
"""The folders that may import torch. Other files are scanned if they import it anyway, or look it up."""
NAMES_TORCH = re.compile(r"""(import|from) torch\b|["']torch["'.]""")
OF_PYTHON = re.compile(
    r"(os\._exit|sys\._getframe|sys\._current_frames|_current_exceptions|.*\._replace|(.*\.)?_fields|_io(\._IOBase)?"
    r"|weakref\.finalize\._registry|threading\._shutdown|atexit\._run_exitfuncs|random\._inst"
    r"|_thread|_weakref|parser\._actions|_active|_execute_child|_initializing"
    r"|_exit|_shutdown|_NormalAccessor|_run_module_as_main|_signal|_socket|_StringGlobber)"
)
OF_OTHER_LIBRARIES = re.compile(r"(jax|h5py|numpy|np)\..*|_resolve_filesystem_and_path")
OURS = re.compile(r"(.*\.)?_distroml_.*|_T|distroml\..*|before\._\w+")
"""``before`` is an earlier object of the same class."""
NOT_OF_TORCH = {
    "runtime/control/worker_side/libraries.py": {"_tensor.py"},
    "runtime/script/inside/fronts/frameworks/lightning/fit.py": {"._Trainer__setup_profiler"},
    "runtime/script/inside/fronts/frameworks/lightning/logged.py": {"_update_count"},
    "runtime/script/inside/fronts/loops/data/first.py": {"_ex_iterable", "_starting_state_dict"},
    "runtime/script/inside/fronts/loops/marked.py": {"_is_read", "_iterable", "_options", "_own"},
    "runtime/script/inside/state/inventory/pass_counters.py": {
        "_num_iter_calls",
        "lightning._FabricDataLoader",
        "lightning_fabric._FabricDataLoader",
    },
    "runtime/script/inside/state/inventory/epoch_numbers.py": {"_epoch"},
    "runtime/script/inside/state/loaders/batches.py": {"_inner"},
    "runtime/script/inside/state/loaders/inputs.py": {
        "_initial_iter_for_state_dict",
        "_state_dict",
    },
    "runtime/script/inside/state/loaders/prepared.py": {
        "._fetch_batches",
        "_fetch_batches",
        "_stop_iteration",
        "loader._drop_last",
        "loader._stop_iteration",
        "self._loader._stop_iteration",
    },
    "runtime/script/inside/state/loaders/streams.py": {"_ex_iterable"},
    "runtime/script/inside/fronts/frameworks/shared/sharding.py": {"_plugin", "_plugins"},
    "runtime/script/inside/fronts/frameworks/trainer/coverage.py": {"_size"},
    "runtime/script/inside/fronts/frameworks/trainer/saves.py": {
        "transformers.trainer:Trainer._rotate_checkpoints"
    },
    "runtime/script/inside/fronts/frameworks/trainer/sizing.py": {"_size"},
    "runtime/script/inside/fronts/loops/nest.py": {"_objects"},
    "runtime/script/inside/state/edits/schedules.py": {"_momentum"},
    "runtime/script/inside/injected/standby/guard/policy.py": {"__KMP_REGISTERED_LIB_"},
    "runtime/script/inside/injected/standby/sandbox/services/hub.py": {
        "huggingface_hub.utils._http"
    },
    "runtime/script/inside/injected/standby/sandbox/services/trackers.py": {
        "_deliver",
        "_local_step",
        "_publish",
        "_step",
    },
    "runtime/script/inside/state/logs/buffers.py": {"_buffer"},
    "runtime/script/inside/groups/detachable/taint.py": {"_like"},
    "runtime/script/inside/groups/detachable/work.py": {"work._real"},
    "runtime/script/inside/injected/in_place/log_queues.py": {
        "_queue",
        "_record_writer",
        "_target",
        "writer._writer",
    },
    "runtime/script/worker/progress/metrics/line_forms.py": {"_epoch"},
    "runtime/training/batches/indexed.py": {"_samples"},
    "runtime/training/communication/communicator.py": {
        "parent._group",
        "parent._world",
        "self._parent._begin",
    },
    "runtime/training/strategies/mesh/pipeline/dry_run.py": {"_like"},
    "runtime/training/strategies/mesh/tensor/sliced.py": {"tensors[0]._each"},
    "runtime/training/state/changes/observed/packing.py": {"_name_"},
    "runtime/training/state/changes/observed/roles.py": {"_g", "_orig"},
    "runtime/training/checkpointing/portable_sha256.py": {"_hashlib"},
    "runtime/training/state/initialization/initial_weights.py": {
        *[
            "_adapter",
            "_copies",
            "_count",
            "_given",
            "_given_as",
            "_has_tried",
            "_initializer",
            "_relations",
            "_zeroed",
        ]
    },
    "runtime/training/state/initialization/library_init.py": {"owner._init_weights"},
    "runtime/training/state/initialization/pretrained/hugging_face.py": {
        "_weight_conversions",
        "_checkpoint_conversion_mapping",
        "_is_hf_initialized",
        "_keys_to_ignore_on_load_",
        "model._fix_state_dict_key_on_load",
    },
    "runtime/training/state/values/variables/encoding.py": {"_name_", "_value_"},
    "runtime/training/state/values/variables/kinds.py": {
        "_data",
        "_fingerprint",
        "_format_kwargs",
        "_indices",
    },
    "runtime/training/state/values/variables/native.py": {"_collections"},
    "runtime/training/state/values/variables/policy.py": {"_output_capturing_hooks_installed"},
}
"""Members of DistroML's own classes and of those of other frameworks, and ends of words."""
OF_KERAS = "runtime/training/frameworks/tensorflow/keras_compat.py"
"""The compatibility module for Keras, which uses no torch objects."""
IN_SCRIPTS = "runtime/script/inside/injected/"
LIBRARIES_OF = {
    "runtime/script/inside/fronts/frameworks/": (
        "accelerate",
        "lightning",
        "peft",
        "transformers",
        "trl",
    ),
    "runtime/training/frameworks/huggingface/": ("peft", "transformers"),
}
"""Folders that may use the private names which these libraries define."""
DEFINITION = re.compile(r"(?:def |class )(_\w+)|(?:  |\n|\.)(_\w+)(?::| = )")


@cache
def defined_by(library: str) -> frozenset[str]:
    """Read from its source, but for the hundreds of single models."""
    root = Path(importlib.util.find_spec(library).origin).parent
    files = (one for one in root.rglob("*.py") if one.relative_to(root).parts[0] != "models")
    return frozenset(a or b for one in files for a, b in DEFINITION.findall(one.read_text()))


def is_of_a_framework(name: str, file: str) -> bool:
    libraries = [
        one for folder, some in LIBRARIES_OF.items() if file.startswith(folder) for one in some
    ]
    parts = re.findall(r"\b_\w+(?<!__)\b", name)
    is_defined = all(any(part in defined_by(one) for one in libraries) for part in parts)
    return bool(libraries) and is_defined and not name.startswith("torch.")


@cache
def found_in_package() -> dict[str, set[str]]:
    """By file, what may be a private name of torch."""
    found = {}
    for path in PACKAGE.rglob("*.py"):
        file, source = path.relative_to(PACKAGE).as_posix(), path.read_text()
        if (WITH_TORCH.match(file) and file != OF_KERAS) or NAMES_TORCH.search(source):
            names = private_names(source, may_declare=path == Path(torch_compat.__file__))
            found[file] = {
                name
                for name in names
                if not any(one.fullmatch(name) for one in (OF_PYTHON, OF_OTHER_LIBRARIES, OURS))
                and not is_of_a_framework(name, file)
            }
    return {file: names for file, names in found.items() if names}


@pytest.mark.frameworks
def test_no_private_name_of_torch_is_used_without_being_declared() -> None:
    found = {
        file: names
        for file, names in found_in_package().items()
        if IN_SCRIPTS not in file or file in NOT_OF_TORCH
    }
    assert found == NOT_OF_TORCH, "declare it in torch_compat.py or, if it is not torch's, above"


@pytest.mark.frameworks
def test_private_torch_names_used_inside_scripts_are_declared() -> None:
    inside = [
        names - NOT_OF_TORCH.get(file, set())
        for file, names in found_in_package().items()
        if IN_SCRIPTS in file
    ]
    declared = [one.name for one in torch_compat._PRIVATE if one.part is Part.SCRIPTS]
    declared.append("_dump_nccl_trace")  # only builds with NCCL have it, so it cannot be probed
    declared.append("_cuda_hasPrimaryContext")  # likewise, only builds with CUDA
    declared.append("_torchdynamo_disable")  # a mark on functions, which only torch's code names
    declared += ("_fsdp_param_group", "_fsdp_param_groups")  # each release has one of them
    private_parts = [
        {part for name in names for part in name.split(".") if part.startswith("_")}
        for names in (set().union(*inside), declared)
    ]
    assert private_parts[0] == private_parts[1] != set()


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("import torch._dynamo", "torch._dynamo"),
        ("from torch import _C as native", "torch._C"),
        ("from torch.utils._pytree import tree_map", "torch.utils._pytree.tree_map"),
        ("import torch as t; t._foreach_add_(a, b)", "t._foreach_add_"),
        ("layer._parameters['bias']", "layer._parameters"),
        ("self.model._buffers", "self.model._buffers"),
        ("weights[0]._version", "weights[0]._version"),
        ("optimizer._step_count = 0", "optimizer._step_count"),
        ("group._set_sequence_number_for_group()", "group._set_sequence_number_for_group"),
        ("getattr(module, '_modules', None)", "_modules"),
        ("vars(module)['_buffers']", "_buffers"),
        ("attrgetter('grad._version')", "grad._version"),
        ("import_module('torch._inductor')", "torch._inductor"),
        ("nn.Embedding(2, 2, _weight=table)", "_weight"),
        ("from torch import nn\nclass A(nn.Linear):\n def _apply(self): ...", "A._apply"),
        ("import torch\nclass A(torch.nn.Module):\n def f(self): self._modules", "A._modules"),
        ("from torch import Tensor\nclass A(Tensor): ...\nclass B(A): _base = 1", "B._base"),
        (
            "from torch.optim import SGD\nclass A(SGD):\n def f(self): self._optimizer_step_pre_hooks",
            "A._optimizer_step_pre_hooks",
        ),
    ],
)
def test_the_scan_finds_a_planted_name(source: str, found: str) -> None:
    assert private_names(source) == {found}


def test_the_scan_leaves_own_members_and_declarations_alone() -> None:
    own = "from torch import nn\nclass A(nn.Module):\n def _mine(self): self._mine(); x.__class__"
    assert private_names(own) == set()
    declaring = "a = _object(Part.FSDP, 'torch._C:_one'); b = torch._two"
    assert private_names(declaring, may_declare=True) == {"torch._two"}
    assert private_names(declaring) == {"torch._two", "torch._C:_one"}


def imported_anew() -> ModuleType:
    """``torch_compat`` as a process would have it that finds torch as it is now."""
    spec = importlib.util.spec_from_file_location("anew", torch_compat.__file__)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_installed_torch_has_all_names_and_the_probe_leaves_no_trace() -> None:
    torch_compat.import_compiler()
    anew, threads, random = imported_anew(), os.listdir("/proc/self/task"), torch.get_rng_state()
    step = torch.optim.Optimizer.step
    assert anew.warning() == ""
    assert set(os.listdir("/proc/self/task")) <= set(threads)
    assert torch.equal(torch.get_rng_state(), random)
    assert torch.optim.Optimizer.step is step


@pytest.mark.parametrize(
    ("owner", "name", "part"),
    [
        ("torch._C", "_storage_Use_Count", "TRAINING"),
        ("torch.nn.modules.batchnorm", "_NormBase", "TRAINING"),
        ("torch.distributed:ProcessGroup", "_start_coalescing", "GPUS"),
        ("torch.utils._pytree", "tree_map_only", "SHARDING"),
        ("torch.utils._python_dispatch", "TorchDispatchMode", "MESH"),
        ("torch.distributed.pipelining._backward", "stage_backward_input", "PIPELINE"),
        ("torch.cuda", "_lazy_init", "SCRIPTS"),
    ],
)
def test_a_missing_name_stops_only_what_needs_it(
    monkeypatch: pytest.MonkeyPatch, owner: str, name: str, part: str
) -> None:
    torch_compat.probe()  # imports what is to lose a name
    monkeypatch.delattr(resolve_name(owner), name)
    anew = imported_anew()
    told = f"torch {torch.__version__} is missing {owner.replace(':', '.')}.{name}, needed for {Part[part].value}. {ADVICE}"
    assert anew.warning() == told
    anew.require(*(other for other in anew.Part if other.name != part))
    with pytest.raises(DistroMLError, match=re.escape(told)):
        anew.require(anew.Part[part])


def test_a_missing_function_says_what_needs_it_when_it_is_called(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(torch, "_foreach_copy_")
    foreach_copy = imported_anew().foreach_copy
    with pytest.raises(DistroMLError, match=r"is missing torch._foreach_copy_, needed for sharded"):
        foreach_copy([], [])


def test_attributes_that_only_instances_have_are_missed_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    torch_compat.probe()
    monkeypatch.setattr(torch.nn.Module, "__init__", lambda self: None)
    told = "is missing Module._parameters, Module._buffers, Module._modules, Module._non_persistent"
    assert told in imported_anew().warning()


@pytest.mark.parametrize(
    "version",
    [
        "2.8.0a0+5228986c39.nv25.06",
        "2.8.0.nv25.06",
        "2.9.1+rocm7.1.lw.git351ff442",
        "2.10.0",
        "2.16.0.dev20261201+cu130",
        "3.0.0",
        "unknown",
    ],
)
def test_a_torch_that_lacks_nothing_gets_no_advice(
    monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    monkeypatch.setattr(torch, "__version__", version)
    assert torch_compat.warning() == ""


def test_too_old_a_release_is_named_also_where_an_import_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch, "__version__", "2.7.1")
    told = f"torch 2.7.1 is too old. {ADVICE}"
    assert torch_compat.warning() == told
    assert why_unfit(ImportError("no Store")) == f"ImportError: no Store; {told}"
    monkeypatch.delitem(sys.modules, torch_compat.__name__)
    assert why_unfit(ImportError("no Store")) == "ImportError: no Store"
