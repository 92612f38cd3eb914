"""Lines as well-known scripts print them, and lines that only look like them."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS, MAX_METRIC_NAMES
from distroml.runtime.script.worker.progress.metrics.line_forms import parse_line

METRICS = [
    ("step=10 loss=0.5 lr=1e-3", 10, {"loss": 0.5, "lr": 0.001}),
    ("step 10: loss 0.5", 10, {"loss": 0.5}),
    ("step 10 loss 2", 10, {"loss": 2}),
    ("rank 0 step 1,200/5000 | loss -.5 | grad norm 2.", 1200, {"loss": -0.5, "grad_norm": 2}),
    ("step=3 bleu=27.5", 3, {"bleu": 27.5}),
    ("Loss: 0.25 after 30 batches", None, {"loss": 0.25}),
    ("loss tensor(0.5, device='cuda:0', grad_fn=<MseLossBackward0>)", None, {"loss": 0.5}),
    ("\x1b[31mstep:  7  \x1b[32mloss:  8.25  memory: 1.5GiB\x1b[0m", 7, {"loss": 8.25, "memory_gib": 1.5}),
    ("INFO 2026-01-02 10:11:12,345 train.py:88] step 4 loss 0.5.", 4, {"loss": 0.5}),
    ("INFO:root:step=4,loss=0.5,acc=0.75", 4, {"loss": 0.5, "acc": 0.75}),
    # nanoGPT
    ("iter 20: loss 3.1, time 12.50ms, mfu -100.00%", 20, {"loss": 3.1, "time_ms": 12.5, "mfu": -100}),
    ("step 250: train loss 1.9, val loss 2.0", 250, {"train_loss": 1.9, "val_loss": 2.0}),
    # Hugging Face's Trainer, versions 4 and 5
    ("{'loss': 0.7, 'learning_rate': 5e-05, 'epoch': 0.5}", None, {"loss": 0.7, "learning_rate": 5e-5, "epoch": 0.5}),
    ("{'eval_loss': '0.7', 'epoch': '1'}", None, {"eval_loss": 0.7, "epoch": 1}),
    # JSON
    ('{"step": 5, "train/loss": 0.5, "at": "2026-01-02", "ok": true}', 5, {"train/loss": 0.5}),
    ('{"epoch":1,"global_step":70,"step":20,"loss":0.5}', 70, {"epoch": 1, "loss": 0.5}),
    # PyTorch's examples
    ("Epoch: [3][ 10/500]\tTime  0.25 ( 0.31)\tLoss 6.9e+00 (7.0e+00)\tAcc@1  12.50 ( 10.00)", None,
     {"epoch": 3, "time": 0.25, "loss": 6.9, "acc@1": 12.5}),
    ("Test: [ 1/50]\tLoss 2.0e+00 (2.1e+00)", None, {"test_loss": 2}),
    ("Train Epoch: 1 [640/60000 (1%)]\tLoss: 1.25", None, {"epoch": 1, "loss": 1.25}),
    ("Test set: Average loss: 0.05, Accuracy: 9800/10000 (98%)", None, {"test_average_loss": 0.05}),
    ("[RANK0] Epoch 2 | Iter 100 | Eval Loss 2.5", None, {"epoch": 2, "eval_loss": 2.5}),
    ("Epoch [1/5], Step [100/600], Loss: 0.5", None, {"epoch": 1, "loss": 0.5}),
    # tqdm, Keras
    ("Epoch 0:  50%|█████     | 10/20 [00:01<00:01,  9.50it/s, v_num=0, loss=0.5]", None, {"loss": 0.5}),
    ("70/70 - 1s - 5ms/step - accuracy: 0.5 - loss: 0.25", None, {"accuracy": 0.5, "loss": 0.25}),
]  # fmt: skip

OTHERS = """
learning_rate = 1e-3 # with baby networks can afford to go a bit higher
# at step 5000 this reaches loss 2.85
Overriding: max_iters = 2000
Namespace(lr=0.1, step=30, aux_loss=0.4)
config: {'step': 10, 'gamma': 0.1}
{'lr': 0.1, 'epochs': 3, 'loss': 'mse', 'loss_scale': 128, 'grad_acc': 4}
  "router_aux_loss_coef": 0.001,
number of parameters: 0.80M
  Total optimization steps = 1,000
[GPU0] Epoch 3 | Batchsize: 32 | Steps: 64
step 20: checkpoint took 0.5 s
resumed at step=20 world_size=4
loss information is in loss 1.2.3
ValueError: loss 1e9 is too large
 50%|█████     | 10/20 [00:01<00:01,  9.50it/s]
parked after generation 1: the agent ended generation 1
"""


@pytest.mark.parametrize(("line", "step", "values"), METRICS)
def test_known_forms_are_read(line: str, step: int | None, values: dict[str, float]) -> None:
    assert parse_line(line) == (step, values)


@pytest.mark.parametrize("line", OTHERS.splitlines())
def test_configurations_and_sentences_are_no_metrics(line: str) -> None:
    assert parse_line(line) is None


def test_a_run_that_diverges_shows_it() -> None:
    _, values = parse_line("step 9: loss NaN, grad_norm inf")
    assert math.isnan(values["loss"])
    assert values["grad_norm"] == math.inf


@pytest.mark.parametrize("step", ["-1", "0.5", "nan", "inf", "9" * 30])
def test_only_a_count_is_a_step(step: str) -> None:
    assert parse_line(f"step={step} loss=1") == (None, {"loss": 1})


def test_names_are_limited_in_number_and_length() -> None:
    _, values = parse_line(f"loss=1 {'x' * 500}=2 " + " ".join(f"m{n}=1" for n in range(200)))
    assert len(values) == MAX_METRIC_NAMES
    assert max(map(len, values)) == MAX_METRIC_NAME_CHARS


@given(st.integers(0, 10**9), st.floats(allow_nan=False), st.sampled_from(["=", ": ", " "]))
def test_any_number_comes_back_as_it_was_printed(step: int, loss: float, sign: str) -> None:
    assert parse_line(f"step{sign}{step}, loss{sign}{loss}") == (step, {"loss": loss})
