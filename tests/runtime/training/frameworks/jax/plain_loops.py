"""``RESULTS``: exports the jobs of ``test_jobs``, restores them with Orbax, and holds them against Flax's own loops."""

from __future__ import annotations

import hashlib
import json
import sys
from pathlib import Path

import flax_rings
import jax
import jax_adapters
import numpy as np
import optax
import orbax.checkpoint
from flax import nnx
from flax.training.train_state import TrainState

from distroml.cli.main import run
from distroml.runtime.datasets.order.permutation import round_keys, sample_at

RESULTS = Path(sys.argv[1])
JOBS = json.loads(RESULTS.read_text())


def exported(name):
    output = RESULTS.parent / name
    assert run(["checkpoint", "export", JOBS[name]["job_id"], "--output", str(output)]) == 0
    return orbax.checkpoint.StandardCheckpointer().restore(output)


def batches(columns, name, batch_size, epochs):
    samples = len(jax.tree.leaves(columns)[0])
    for epoch in range(epochs):
        order = np.array(
            [sample_at(at, samples, round_keys(name, 0, epoch)) for at in range(samples)]
        )
        for begin in range(0, samples, batch_size):
            yield jax.tree.map(
                lambda one, rows=order[begin : begin + batch_size]: one[rows], columns
            )


def assert_close(ours, theirs):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5), ours, theirs)


def check_nnx():
    adapter, metrics = jax_adapters.Tagger(), JOBS["Tagger"]["metrics"]
    model, ours = adapter.build_model(None, None), adapter.build_model(None, None)
    rule = optax.chain(optax.clip_by_global_norm(0.5), adapter.build_optimizer(None))
    optimizer = nnx.Optimizer(model, rule, wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer, batch):
        loss, gradients = nnx.value_and_grad(adapter.loss)(model, batch, True, None)
        optimizer.update(model, gradients)
        return loss

    data = batches(adapter.build_dataset(None), "arrays/37", 12, epochs=5)
    losses = [step(model, optimizer, batch) for batch in data]
    nnx.update(ours, nnx.restore_int_paths(exported("Tagger")))
    assert_close(nnx.state(ours), nnx.state(model))
    assert_close(metrics["loss"], losses[-1])
    assert_close(
        metrics["eval_loss"], adapter.loss(model, adapter.build_holdout(None), False, None)
    )
    assert_close(JOBS["Tagger"]["lr"], [adapter.schedule(step) for step in range(len(losses))])


def check_linen():
    adapter, metrics = jax_adapters.Normalized(), JOBS["Normalized"]["metrics"]
    net, variables = adapter.build_model(None, None)
    rule = optax.adamw(0.01, weight_decay=0.1)
    state = TrainState.create(apply_fn=net.apply, params=variables["params"], tx=rule)

    @jax.jit
    def step(state, statistics, batch):
        def loss(params):
            scores, changed = net.apply(
                {"params": params, **statistics}, batch[0], True, mutable=["batch_stats"]
            )
            return jax_adapters.entropy(scores, batch[1])[0], changed

        gradients, changed = jax.grad(loss, has_aux=True)(state.params)
        return state.apply_gradients(grads=gradients), changed

    statistics = {"batch_stats": variables["batch_stats"]}
    for batch in batches(
        jax_adapters.table(40), hashlib.sha256(b"builtins.list/40").hexdigest(), 20, epochs=10
    ):
        state, statistics = step(state, statistics, batch)
    variables, (inputs, classes) = (
        {"params": state.params, **statistics},
        adapter.build_holdout(None),
    )
    assert_close(exported("Normalized"), variables)
    loss, means = jax_adapters.entropy(net.apply(variables, inputs, False), classes)
    assert_close([metrics["eval_loss"], metrics["eval_accuracy"]], [loss, means["accuracy"]])


def check_pytree():
    tree = exported("Regression")
    slope = tree["layers"]["0"]["slope"]
    assert (slope.dtype.name, tree["power"]) == ("bfloat16", 2)
    np.testing.assert_allclose([float(slope), tree["bias"]], [3, 1], atol=0.1)


def check_example():
    model = flax_rings.Net(nnx.Rngs(1))
    nnx.update(model, nnx.restore_int_paths(exported("rings")))
    model.eval()
    loss, _ = flax_rings.Rings().loss(model, flax_rings.rings(512, seed=1), False, None)
    assert_close(JOBS["rings"]["metrics"]["eval_loss"], loss)
    assert JOBS["rings"]["metrics"]["eval_accuracy"] > 0.95


def main():
    check_nnx()
    check_linen()
    check_pytree()
    check_example()
