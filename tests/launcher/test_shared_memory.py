"""Neither a restart nor the end of a run leaves a script's shared memory or named semaphores behind."""

import os
import signal
from pathlib import Path

import pytest

from tests.launcher.launches import until

pytestmark = pytest.mark.slow

SCRIPT = """
    import multiprocessing
    from multiprocessing.shared_memory import SharedMemory
    # The same name in each start, which fails unless the last one's was freed.
    cache = SharedMemory(sys.argv[1], create=True, size=4096)
    lock = multiprocessing.get_context("spawn").Lock()
    names = [cache.name, f"sem.{lock._semlock.name[1:]}"]
    if "torch" in sys.argv:
        import torch
        torch.multiprocessing.set_sharing_strategy("file_system")
        batches = iter(torch.utils.data.DataLoader(torch.ones(100, 4), num_workers=1, multiprocessing_context="fork"))
        batch = next(batches)
        names.append(batch.untyped_storage()._share_filename_cpu_()[1].decode()[1:])
    say(" ".join(["holds", str(os.getpid()), str(os.getppid()), *names]))
    time.sleep(3600)
"""


@pytest.mark.integration("script")
@pytest.mark.parametrize("case", ["script", "worker", "torch"])
def test_what_a_killed_rank_held_is_freed(launch, case):
    run = launch(f"--max-restarts 1 script.py distroml-test-{os.getpid()} {case}", SCRIPT)
    run.prints("holds")
    _, script, worker, *first = run.out.split()
    paths = [Path("/dev/shm", name) for name in first]
    assert all(path.exists() for path in paths)
    os.kill(int(worker if case == "worker" else script), signal.SIGKILL)
    run.prints("holds", 2)
    until(lambda: not any(path.exists() for path in paths[1:]))
    run.process.terminate()
    run.exits(1)
    last = run.out.splitlines()[1].split()[3:]
    assert not any(Path("/dev/shm", name).exists() for name in last)
    assert not run.leftovers()
