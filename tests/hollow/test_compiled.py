"""A host that takes over a rank gets the kernels that the real Triton has built for it, and Dynamo's traces."""

import json
import re

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.compiled.copies import Copies
from tests.hollow.runs import FAULT_STEP, TWO_HOSTS, WAIT_S
from tests.launcher.launches import until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = f"""
    os.environ["TRITON_CACHE_DIR"] = folder = os.environ["HOLLOW_HOST"] + "/triton"
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.environ["HOLLOW_HOST"] + "/inductor"
    say(f"rank {{rank}} runs in {{os.environ['DISTROML_PROGRAM']}}.")
    if rank == 1:  # so that only a copy on another host can help
        import hashlib, torch, triton, triton.language as tl
        from torch._dynamo.utils import counters
        from triton.backends.compiler import GPUTarget

        @triton.jit
        def double(values):
            tl.store(values, tl.load(values) * 2)

        def shifted(values):
            return values.sin() + 1

        hits = []
        triton.knobs.compilation.listener = lambda cache_hit, **_: hits.append(cache_hit)
        source = triton.compiler.ASTSource(double, {{"values": "*fp32"}})
        kernel = triton.compile(source, target=GPUTarget("cuda", 80, 32))
        assert all(path.startswith(folder) for path in kernel.metadata_group.values())
        value = torch.compile(shifted, backend="eager")(torch.ones(2)).tolist()
        torch.compiler.save_cache_artifacts()
        hits.append(counters["dynamo_cache"]["dynamo_cache_hit"] > 0)
        say("built " + json.dumps([hits, hashlib.sha256(kernel.kernel).hexdigest(), value]))
    begin_step({FAULT_STEP})
"""


def test_a_spare_neither_builds_a_kernel_of_triton_nor_traces_again(start):
    variables = {"TORCH_CACHING_PRECOMPILE": "1", "PYTHONUNBUFFERED": "1"}
    run = start("--no-standby script.py", SCRIPT, TWO_HOSTS, env=variables)
    run.reaches_fault_step()
    held = Copies(f"{re.search(r'rank 0 runs in (.+)[.]', run.out)[1]}/{line.HANDOVER}")

    def are_carried():
        entries = "".join(held.entries(1))
        return "__grp__double.json" in entries and "dynamo/" in entries

    until(are_carried, WAIT_S)
    hits, *results = json.loads(re.search("built (.+)", run.out)[1])
    assert hits == [False, False]
    kill_tree(run.launchers.pop(1).process.pid)
    run.launchers[1].prints("built")
    assert json.loads(re.search("built (.+)", run.out)[1]) == [[True, True], *results]
    (run.shared / "go").touch()
    for launcher in run.launchers:
        launcher.exits(0)
