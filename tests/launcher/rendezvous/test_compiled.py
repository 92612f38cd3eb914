"""A host that takes over a rank repeats none of the work that ``torch.compile`` keeps in its cache."""

import contextlib
import json
import re
from pathlib import Path

import pytest

from distroml.launcher.rendezvous.network import bound
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.compiled.copies import Copies as CompiledFiles
from tests.launcher.rendezvous.copies import Copies
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = """
import json, os, pathlib, sys, time

print(f"rank {os.environ['RANK']} runs in {os.environ['DISTROML_PROGRAM']}.", flush=True)
if os.environ["RANK"] == "1":  # so that only a copy on another host can help
    commands = []
    sys.addaudithook(lambda event, what: event == "subprocess.Popen" and commands.append(what[1]))
    import torch
    from torch._dynamo.utils import counters

    def report(title, value):
        built = [words[words.index("-o") + 1] for words in commands if "-o" in words]
        commands.clear()
        print(title, json.dumps({
            "built": sorted(os.path.basename(path).partition(".")[2] for path in built),
            "misses": counters["inductor"]["fxgraph_cache_miss"] + counters["aot_autograd"]["autograd_cache_miss"],
            "bits": value.detach().numpy().tobytes().hex(),
        }), flush=True)

    weights = torch.linspace(0, 1, 40, requires_grad=True)
    loss = torch.compile(lambda weights: weights.sin().square().sum())
    loss(weights).backward()
    with torch.no_grad():  # a later compilation, as for an evaluation
        report("trained", weights.grad * loss(weights))
    if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        report("added", torch.compile(lambda weights: weights.cos())(weights.detach()))
while not pathlib.Path("finish").exists():
    time.sleep(0.1)
"""


def test_a_spare_host_with_an_empty_cache_builds_nothing_again():
    with (
        scratch_directory() as directory,
        contextlib.closing(Copies(directory)) as copies,
        bound("127.0.0.1", 0) as reserved,
    ):
        (copies.directory / "train.py").write_text(SCRIPT)
        words = f"--nnodes 2 --no-standby --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{reserved.getsockname()[1]}"

        def start(name, **variables):
            (temporary := copies.directory / name).mkdir()
            copies.start(name, words, TMPDIR=str(temporary), **variables)

        def found(name, pattern):
            copies.until(pattern, lambda: re.search(pattern, copies.output(name)))
            return re.search(pattern, copies.output(name))[1]

        own_cache = copies.directory / "chosen"
        start("a")
        start("b")
        stays, leaves = sorted("ab", key=lambda name: found(name, r"rank (\d) runs in"))
        first, second = (Path(found(name, r"runs in (.+)\.\n")) for name in (stays, leaves))
        start("c", TORCHINDUCTOR_CACHE_DIR=str(own_cache))
        lost = json.loads(found(leaves, r"trained (.+)\n"))
        assert {"so", "main.so"} <= set(lost["built"])
        assert lost["misses"]
        noted = {json.loads(note)[0] for note in (second / line.COMPILED).read_text().splitlines()}
        held = CompiledFiles(str(first / line.HANDOVER))
        copies.until("the copies on the first host", lambda: set(held.entries(1)) == noted)
        copies.says("c", "the run can lose any one host")
        copies.kill(leaves)

        # Torch preprocesses its header at each start, to find the precompiled one.
        assert json.loads(found("c", r"trained (.+)\n")) == lost | {"built": ["i"], "misses": 0}
        assert json.loads(found("c", r"added (.+)\n"))["built"] == ["main.so"]
        assert list(own_cache.glob("*/*.main.so"))
        assert copies.finish(stays, "c") == [0, 0]
