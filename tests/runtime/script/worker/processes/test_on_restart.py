"""Which save a pattern of ``on_restart`` stands for."""

import os

import pytest

from distroml.runtime.script.worker.processes.on_restart import restart_arguments


@pytest.mark.parametrize(
    ("pattern", "oldest_first", "chosen"),
    [
        ("out/c-*", "out/c-best/w out/c-500/w", "out/c-500"),
        ("c-*", "c-500/w c-best/w c-final/w c-best-100/w c-ema-500/w", "c-500"),
        ("c-*/", "c-2500/w c-500/w c-0/w", "c-2500/"),
        ("c-*", "c-500/w c-600.tmp/w c-700/ c-500-merged/w", "c-500"),
        ("c-*", "c-5.pt c-5.pt.sha256 c-5.json c-4.eval.json", "c-5.pt"),
        ("c*", "c.ep10 c.ep9", "c.ep10"),
        ("gpt2-*/w", "gpt2-5/w gpt2-export/w", "gpt2-5/w"),
        ("*.h5", "9.h5 export.h5", "9.h5"),
        ("*", "best/w train-1.log", "best"),
        ("*.pt", "last.pt best.pt", "last.pt"),
        ("*.ckpt", "epoch=1.ckpt last.ckpt", "last.ckpt"),
        ("*.ckpt", "last.ckpt epoch=2.ckpt", "epoch=2.ckpt"),
        ("*.ckpt", "last.ckpt last-v1.ckpt", "last-v1.ckpt"),
        ("*", "step_500/w epoch_2/w", "epoch_2"),
        ("*", "loss=0.31-step=20 loss=0.92-step=10", "loss=0.31-step=20"),
        ("*", "loss=0.92 loss=0.31", "loss=0.31"),
        ("epoch_*", "epoch_1/w epoch_2/w epoch_2.5/w", "epoch_2.5"),
        ("*/w", "2025.01.31/w 2025.02.01/w", "2025.02.01/w"),
        ("w.*.h5", "w.09.0.92.h5 w.10.0.31.h5", "w.10.0.31.h5"),
        ("*.pt", "e1.pt e2_best.pt e3_best.pt", "e3_best.pt"),
        ("*.pt", "e3.pt e3_best.pt", "e3.pt"),
        ("*.pt", "gpt2_5.pt gpt2_best.pt", "gpt2_5.pt"),
        ("c-*", "c-5.safetensors c-5.png c-5.done", "c-5.safetensors"),
        ("*/c-*", "zesty/c-5 amber/c-9", "amber/c-9"),
        ("**/*.pt", "v_10/s/3.pt v_9/s/7.pt", "v_10/s/3.pt"),
    ],
)
def test_the_newest_regular_save_is_chosen(tmp_path, pattern, oldest_first, chosen):
    for at, name in enumerate(oldest_first.split(), start=1):
        (tmp_path / os.path.dirname(name)).mkdir(parents=True, exist_ok=True)
        if not name.endswith("/"):
            (tmp_path / name).write_text("x")
        os.utime(tmp_path / name, (at, at))
    assert restart_arguments(f"--resume={pattern}", tmp_path) == [f"--resume={chosen}"]
    assert restart_arguments(f"{tmp_path}/{pattern}", tmp_path / "x") == [f"{tmp_path}/{chosen}"]
