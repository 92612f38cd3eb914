"""The step of a Lightning checkpoint is read without loading it."""

import pytest

pytestmark = pytest.mark.slow


class Unloadable:
    def __reduce__(self):
        return pytest.fail, ("the checkpoint's code has run",)


@pytest.mark.parametrize("step", [0, 7, 70_000, 2**40])
@pytest.mark.parametrize("file", ["", "meta.pt", "checkpoint/mp_rank_00_model_states.pt"])
def test_the_step_of_a_file_or_of_a_sharded_folder(tmp_path, file, step):
    import torch

    from distroml.runtime.script.inside.fronts.frameworks.lightning.checkpoints import step_of

    path = tmp_path / "last.ckpt" / file
    path.parent.mkdir(parents=True, exist_ok=True)
    saved = {"weight": torch.ones(2), "global_steps": 3, "hook": Unloadable(), "global_step": step}
    torch.save(saved, path)
    assert step_of(tmp_path / "last.ckpt") == step
