"""``distroml submit`` tells the story of a script on a real node."""

import asyncio
import sys

import pytest

from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES
from tests.warm.client import warm

SCRIPT = """
import os, time, distroml
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
for step in range(1, 10_000):
    distroml.log(loss=1.0, step=step)
    time.sleep(0.1)
    if attempt and step == 3:
        break
    if os.environ["RANK"] == "1" and not attempt and os.path.exists(os.environ["GO"]):
        os.kill(os.getpid(), 9)
"""


@pytest.mark.integration
@pytest.mark.asyncio
async def test_a_followed_script_gets_its_cost_its_verdict_and_its_summary(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "train.py").write_text(SCRIPT)
    options = warm(nodes=1, slots=2, arguments=SLOW_NODES)
    async with LocalCluster(tmp_path / "cluster", **options) as cluster, asyncio.timeout(150):
        words = (
            f"--url {cluster.urls[0]} submit --workers 2 --env GO={tmp_path}/go -- python train.py"
        )
        command = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "distroml.cli.main", *words.split()),
            cwd=code,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        lines = []
        async for line in command.stdout:
            lines.append(line.decode().rstrip("\n"))
            if "a failure now would cost everything" in lines[-1]:
                (tmp_path / "go").touch()
        assert await command.wait() == 0, lines
    text = "\n".join(lines)
    # A path is never broken, and the length of this one depends on how pytest was started.
    assert max(len(line.replace(str(code), ".")) for line in lines) <= 100, text
    assert text.count("a failure now would cost") == 1, text
    assert text.count("recovering from a failure") == 1, text
    assert text.count("rank 1 on host a") == 2, text
    assert "1 restart cost" in text
    assert "generation" not in text
