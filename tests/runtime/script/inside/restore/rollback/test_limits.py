"""Each way of writing the loop ends with the undisturbed result: from memory, or from the start after saying so."""

import pytest

from tests.runtime.script.test_jobs import cluster, job  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SOURCE = """
    import os, signal, time, distroml, torch
    from torch.utils.data import DataLoader

    def train(steps):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        data, state = torch.randn(60, 4), dict(model=model, optimizer=optimizer, every=1)
        loader = DataLoader(data, 2, shuffle=True)
        {before}
        for {loop}:
            {body}
            model(x).square().sum().backward()
            optimizer.step()
            if step == 9 and steps is distroml.steps and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
                time.sleep(1)
                os.kill(os.getpid(), signal.SIGKILL)
        return model.weight.tolist()

    def damage():
        from pathlib import Path
        from distroml.runtime.script.inside.restore.rollback.arenas import arena
        from distroml.runtime.script.inside.restore.rollback.arenas import keepers

        directory = Path(os.environ["DISTROML_PROGRAM"], "../../keeping/memory")
        for one in map(arena.Arena, keepers.ask(directory, 0)[1]):
            for digest in one.held:
                if len(one.buffer(digest)) == 32:  # the weights and their moments
                    one.buffer(digest)[5] ^= 1

    def plain(count, **state):
        return range(count)

    torch.distributed.init_process_group("gloo")
    print("same", train(distroml.steps) == train(plain))
"""
STEPS, DRAWS = "step in steps(20, **state)", "x = torch.randn(4)"
STATEFUL = (
    "from torchdata.stateful_dataloader import StatefulDataLoader; "
    "loader = StatefulDataLoader(data, 2, shuffle=True); batches = iter(loader)"
)
NO_ROOM = "from distroml.runtime.script.inside.restore.rollback import snapshots; snapshots.RESERVE_SHARE = 1"
DAMAGE = (
    """if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1" and steps is distroml.steps: damage()"""
)
FAILS_WHEN_RESUMED = (
    """x = torch.randn(4); assert os.environ.setdefault("FIRST", str(step)) == "0" """
)
ROOM_LATER = f"{DRAWS}; snapshots.RESERVE_SHARE = int(step < 2)"
CASES = {
    "damaged": (DAMAGE, STEPS, DRAWS, "no snapshot in memory is whole"),
    "no step from it": ("", STEPS, FAILS_WHEN_RESUMED, "made no step from the snapshot"),
    "unregistered": ("", "step in steps(20, every=1)", DRAWS, "resumed from step 9"),
    "chosen interval": ("", "step in steps(20, model=model)", DRAWS, "comes from memory"),
    "stateful": (STATEFUL, "step in steps(20, data=loader, **state)", "x = next(batches)", "resumed from step 9"),
    "iterator": ("batches = iter(loader)", STEPS, "x = next(batches)", "batches=loader"),
    "zip": ("", "step, x in zip(steps(20, **state), loader)", "", "pass through zip"),
    "second loop": ("list(steps(2, **state))", STEPS, DRAWS, "a second loop"),
    "no room": (NO_ROOM, STEPS, DRAWS, "GiB to spare"),
    "room later": (NO_ROOM, STEPS, ROOM_LATER, "resumed from step 9"),
}  # fmt: skip


@pytest.mark.frameworks
@pytest.mark.parametrize("case", CASES)
async def test_the_result_is_the_undisturbed_one(job, case):  # noqa: F811
    before, loop, body, said = CASES[case]
    await job.submit(SOURCE.format(before=before, loop=loop, body=body), standby=False)
    await job.ended("COMPLETED")
    assert await job.lines("same ", 1) == ["True"]
    assert said in "\n".join(await job.lines(""))


async def test_memory_snapshots_take_precedence_over_recovery_in_place(job):  # noqa: F811
    source = SOURCE.format(before="", loop=STEPS, body=f"{DRAWS}; torch.distributed.barrier()")
    await job.submit(source, workers=2, standby=False, in_place=True)
    await job.ended("COMPLETED")
    assert await job.lines("same ", 2) == ["True"] * 2
    assert await job.lines("distroml: the state of step ", 1) == ["9 comes from memory"]
