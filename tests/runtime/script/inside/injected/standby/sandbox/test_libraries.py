"""The native code of libraries stays within the sandbox too."""

import pytest

from tests.runtime.script.inside.injected.standby.sandbox.scripts import FILES, Run

IMPORTS = """
    import numpy, pyarrow.parquet, torch
    import torch.distributed.checkpoint as dcp
    from safetensors.torch import load_file, save_file
    from torch import save
    from torch.utils.file_baton import FileBaton
    from torch.utils.tensorboard import SummaryWriter
    state = {"weight": torch.ones(2)}
"""
SAVES = """
    save(state, "out/checkpoint-8/model.pt")
    save_file(state, "out/model.safetensors")
    numpy.save("out/array.npy", numpy.ones(2))
    torch.jit.script(torch.nn.Linear(1, 1)).save("out/script.pt")
    pyarrow.parquet.write_table(pyarrow.table({"a": [1]}), "out/table.parquet")
    dcp.save(state, checkpoint_id="out/sharded", no_dist=True)
    os.rename("out/sharded", "out/complete")
"""


@pytest.mark.frameworks
@pytest.mark.slow
def test_a_setup_reads_its_saves_back_and_refuses_a_device(run: Run) -> None:
    before = run.state()
    outcome = run.execute(
        "enter()",
        IMPORTS,
        SAVES,
        """
        for found in (torch.load("latest/model.pt"), load_file("out/model.safetensors")):
            assert found["weight"].sum() == numpy.load("out/array.npy").sum() == 2
        os.makedirs("../torch_extensions/op")
        assert FileBaton("../torch_extensions/op/lock").try_acquire()
        torch.accelerator.is_available = lambda: True
        torch.accelerator.set_device_index(0)
        """,
        is_held=True,
    )
    assert ["accelerator" in refusal for refusal in outcome.refusals] == [True], outcome
    assert run.state() == before
    assert not list((run.top / "torch_extensions/op").iterdir())


@pytest.mark.frameworks
def test_a_rank_discards_its_saves_and_events_and_keeps_its_loaders(run: Run) -> None:
    outcome = run.execute(
        IMPORTS,
        """
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
        loader = lambda: torch.utils.data.DataLoader(range(4), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
        board, earlier, later = SummaryWriter("../board"), loader(), loader()
        board.add_scalar("loss", 1, 1); board.flush(); list(earlier)
        sandbox.watch(); discard()
        board.add_scalar("loss", 2, 2); board.add_scalars("each", {"a": 2}, 2)
        assert len(list(earlier)) == len(list(later)) == 4
        """,
        SAVES,
        """
        assert os.path.getsize("out/model.safetensors") == 0
        sandbox.leave()
        board.add_scalar("loss", 3, 3); board.add_scalars("each", {"a": 3}, 3); board.close()
        assert len(list(earlier)) == len(list(later)) == 4 and not sandbox.obstacle()
        print([event.step for event in EventAccumulator("../board").Reload().Scalars("loss")])
        print([event.step for event in EventAccumulator("../board/each_a").Reload().Scalars("each")])
        discard()
        torch.distributed.FileStore("store", 1)
        """,
    )
    assert [f"changes {run.folder}/store" in refusal for refusal in outcome.refusals] == [True], (
        outcome
    )
    assert (outcome.output, run.texts()) == ("[1, 3]\n[3]\n", FILES)


@pytest.mark.slow
def test_torch_compiles_into_its_real_cache(run: Run) -> None:
    before, cache = run.state(), run.top / "cache"
    run.succeed(
        "enter(); import torch; assert torch.compile(lambda x: x + 1)(torch.ones(8)).sum() == 16",
        "sandbox.leave()",
        is_held=True,
        TORCHINDUCTOR_CACHE_DIR=str(cache),
    )
    assert list(cache.rglob("*.so"))
    assert run.state() == before
