"""The table has every hook, a run lists those that it has, and each feature can be turned off."""

import fnmatch
import json
import re
from pathlib import Path

import pytest

from distroml.runtime.script import inside
from distroml.runtime.script.inside.injected.hooks import switches
from distroml.runtime.script.inside.injected.hooks.table import FEATURES

SCRIPT = """
import builtins, types
import torch, torch.distributed as dist, distroml

def is_ours(value):
    code = getattr(getattr(value, "fget", value), "__code__", None) if callable(value) or type(value) is property else None
    if type(code) is types.CodeType:
        return "/distroml/" in code.co_filename
    return callable(value) and str(type(value).__module__).startswith(("distroml", "_distroml"))

def replaced():
    '''Yield what has been replaced in Python and in torch, without asking DistroML.'''
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("torch", *sys.stdlib_module_names):
            for key, value in list(vars(module).items()):
                if isinstance(value, type) and value.__module__ == name:
                    yield from (inner if type(member) is property else getattr(member, "__name__", inner) for inner, member in vars(value).items() if is_ours(member))
                elif not isinstance(value, (type, types.ModuleType)) and is_ours(value):
                    yield value.__name__

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.arange(24.0).view(12, 2) / 24)
for step, batch in distroml.batches(enumerate(loader), every=2) if "marked" in sys.argv else enumerate(loader):
    model(batch).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if "killed" in sys.argv and step == 7 and rank == 1 and not attempt():
        os.kill(os.getpid(), signal.SIGKILL)
if rank == 0:
    say(json.dumps([model.module.weight.tolist(), sorted(set(replaced()))]))
dist.barrier()  # Gloo aborts a process that exits while it still releases its last tensors
dist.destroy_process_group()
"""


def undisturbed():
    """Return the script's final weights. Both ranks have the same batches, so one process computes the same."""
    import torch

    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in (torch.arange(24.0).view(12, 2) / 24).split(1):
        model(batch).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.weight.tolist()


def listed(run):
    return set(re.findall(r"^distroml:   (\S+) +(observes|steers) +(\S+)$", run.err, re.MULTILINE))


def test_a_feature_comes_after_those_that_it_needs():
    names = list(FEATURES)
    assert all(set(FEATURES[name].needs) <= set(names[:at]) for at, name in enumerate(names))


def test_turning_a_feature_off_turns_off_those_that_need_it():
    assert switches.turned_off("") == []
    assert switches.turned_off("Memory, watch") == [
        "watch",
        "replicas",
        "rates",
        "batches",
        "order",
        "updates",
        "rounding",
        "memory",
        "marks",
        "undo",
        "rehearsal",
        "in-place",
    ]
    assert switches.turned_off("all") == list(FEATURES)


def test_there_is_no_audit_hook():
    """One would stay for good, and slow every ``id()``."""
    paths = Path(inside.__file__).parent.rglob("*.py")
    assert not [path.name for path in paths if "addaudithook" in path.read_text()]


@pytest.mark.integration
@pytest.mark.parametrize(
    "words",
    [
        pytest.param("script.py", marks=pytest.mark.slow),
        "--state-dir state script.py marked killed",
        pytest.param("--in-place script.py", marks=pytest.mark.slow),
    ],
)
def test_a_run_lists_all_of_its_hooks_and_the_table_has_them(launch, words):
    run = launch(f"--nproc-per-node 2 --list-hooks {words}", SCRIPT)
    run.exits(0)
    hooks, (_, replaced) = listed(run), json.loads(run.out)
    assert {("files", "steers", "builtins.open"), ("steps", "observes", "optimizer-step")} <= hooks
    assert not [
        (name, role, target)
        for name, role, target in hooks
        if not any(fnmatch.fnmatchcase(target, row) for row in FEATURES[name].targets[role])
    ]
    names = {target.rpartition(".")[2] for *_, target in hooks}
    assert {"open", "save"} <= set(replaced) <= names


@pytest.mark.integration
@pytest.mark.parametrize(
    "feature", ["all", *(pytest.param(name, marks=pytest.mark.slow) for name in FEATURES)]
)
def test_a_run_recovers_without_a_feature(launch, feature):
    run = launch(
        f"--nproc-per-node 2 --list-hooks --hooks-off {feature} script.py marked killed", SCRIPT
    )
    run.exits(0)
    off, (weights, replaced) = switches.turned_off(feature), json.loads(run.out)
    assert weights == undisturbed()
    assert not {name for name, *_ in listed(run)} & set(off)
    assert ("comes from memory" in run.err) == ("memory" not in off)
    assert bool(replaced) == (feature != "all")
    assert "have failed" not in run.err
