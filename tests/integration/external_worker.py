"""A worker for ``test_external_workers``: each step adds up the samples of all ranks, and saves the total.

Before each step in ``HOLD`` it blocks its event loop until a line comes on standard input.
"""

import asyncio
import os
import sys

from distroml import TrainingOrchestrator, WorkerLost

STEPS, SAMPLES = 6, 100
HEARTBEAT_TIMEOUT_S = 8.0


async def train(orch: TrainingOrchestrator) -> int:
    saved = await orch.load_checkpoint("checkpoints")
    done, total = (saved.step, int(saved.data)) if saved else (0, 0)
    print(f"from {done}")
    for step in range(done + 1, STEPS + 1):
        if str(step) in os.environ["HOLD"].split():
            sys.stdin.readline()
        own = sum(sum(range(one.start, one.end)) for one in orch.shards(SAMPLES, 7, epoch=step))
        total += sum(await orch.agree(f"sum {step}", own, rule="gather"))
        await orch.save_checkpoint("checkpoints", b"%d" % total, step=step, keep_last=1)
    return total


async def main() -> None:
    orch = TrainingOrchestrator(
        f"worker-{os.environ['RANK']}", heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S
    )
    while True:
        await orch.register_worker()
        try:
            print(f"total {await train(orch)}")
            return
        except WorkerLost as error:
            print(error)


if __name__ == "__main__":
    asyncio.run(main())
