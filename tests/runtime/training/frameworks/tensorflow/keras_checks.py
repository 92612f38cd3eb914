"""Checks that need Keras in their own process. ``python keras_checks.py REPORT [NAME ...]`` runs them, for ``test_engine.py``.

They use the runtime's own data order, step and exchange; one rank computes all logical shards, unless a check names more.
"""

from __future__ import annotations

import json
import sys
import tempfile
import traceback
import warnings
from pathlib import Path

import keras
import keras_models as models
import numpy as np
import pytest
import safetensors.torch
import tensorflow as tf
from keras import layers, ops

from distroml import KerasAdapter
from distroml.errors import DistroMLError, InvalidRequest
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.batches.parts import Parts
from distroml.runtime.training.frameworks.arrays.engine import Part
from distroml.runtime.training.frameworks.tensorflow import draws
from distroml.runtime.training.frameworks.tensorflow.export import export
from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.step.attempt import StepAttempt
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.worker.batch_sources import open_source
from distroml.runtime.worker.prepared import prepare
from distroml.spec import convert_spec
from distroml.spec.frameworks.exports import Export
from tests.runtime.worker.rank_threads import run_ranks

STEPS, BATCH, EVALUATION_BATCH = 6, 11, 16
"""Sizes at which the fifth batch has only the last of the 45 samples, and so leaves shards empty."""
CLOSE = {"rtol": 2e-4, "atol": 2e-5}
Entry = None


class Job:
    """A job of a model and its data, in this process."""

    def __init__(
        self, model, data, *, workers=3, accumulate=1, ranks=1, resources=None, **attributes
    ):
        global Entry
        methods = {
            "build_model": lambda self, spec: model(),
            "build_dataset": lambda self, spec: data(),
            "build_holdout": lambda self, spec: data(1),
            "evaluation_batch": EVALUATION_BATCH,
        }
        Entry = type("Entry", (KerasAdapter,), methods | attributes)
        self.spec = convert_spec(
            {
                "framework": "tensorflow",
                "strict": True,
                "entrypoint": f"{__name__}:Entry",
                "resources": {"workers": workers, **(resources or {})},
                "hyperparameters": {"batch_size": BATCH, "accumulate": accumulate},
            }
        )
        plan = WorkerPlan(
            job_id="job",
            run_id="run",
            worker=1,
            node="a",
            host="127.0.0.1",
            spec=self.spec,
            store_dir="store",
            control_path="",
            log_path="",
        )
        self.model, self.data, self.class_weight = model, data, attributes.get("class_weight")
        self.ranks = [prepare(plan, lambda: None) for _ in range(ranks)]
        self.adapter, self.state = self.ranks[0].adapter, self.ranks[0].fresh
        self.first = [one.copy() for one in self.weights()]
        self.batches, self.logs, self.evaluation = [], [], {}

    def weights(self):
        """In Keras's order."""
        named = {name: one for group in self.state.model.weights() for name, one in group.items()}
        return [named[name] for name in self.adapter.engine._passes.weights.names]

    def train(self, steps=STEPS):
        for prepared in self.ranks[1:] and self.ranks:  # threads must not trace at the same time
            prepared.compile_ahead()
        by_rank = run_ranks(len(self.ranks), lambda group: self._train(group, steps))
        for of_step in zip(*(parts for parts, _, _ in by_rank), strict=True):
            parts = [one for of_rank in of_step for one in of_rank]
            self.batches.append(keras.tree.map_structure(lambda *all: np.concatenate(all), *parts))
        _, self.logs, self.evaluation = by_rank[0]
        return self

    def _train(self, group, steps):
        prepared, dist = self.ranks[group.rank], Dist(group, self.spec.resources.workers)
        adapter, state, seen, logs = prepared.adapter, prepared.fresh, [], []
        context = StepContext(dist, self.spec)
        context.attach(state)
        source = open_source(prepared, dist)
        for step in range(steps):
            shards = source.at(step, dist)
            result = StepAttempt(context, adapter, state, shards).run()
            state.step += 1
            logs.append({"loss": result.totals.loss, **result.returned, **lr_metric(state)})
            filled = [one.batch for one in shards if one.samples]
            seen.append(
                [
                    p
                    for one in filled
                    for p, _ in (one.parts if isinstance(one, Parts) else [(one, 0)])
                ]
            )
        return seen, logs, adapter.evaluate(state, dist)

    def exported(self):
        """Through a file as ``checkpoint export`` fetches it."""
        blob = self.adapter.serialize_state(self.state)
        tensors = {name.removeprefix("model."): one for name, one in blob.tensors.items()}
        with tempfile.TemporaryDirectory() as folder:
            weights, output = Path(folder, "weights.safetensors"), Path(folder, "model.keras")
            safetensors.torch.save_file(tensors, weights, {"values": json.dumps(blob.values)})
            spec = convert_spec({"entrypoint": "keras_models:Entry"})
            export(Export(spec, weights, output))
            return keras.saving.load_model(output, vars(models))


class Batches(keras.utils.PyDataset):
    def __init__(self, batches):
        super().__init__()
        self.batches = batches

    def __len__(self):
        return len(self.batches)

    def __getitem__(self, index):
        return as_tensors(self.batches[index])


class EachStep(keras.callbacks.Callback):
    """Has ``fit`` report each batch by itself, and evaluates before it overwrites the weights with their averages."""

    def __init__(self, job, before_step):
        super().__init__()
        self.job, self.before_step, self.logs = job, before_step, []

    def on_train_batch_begin(self, batch, logs=None):
        self.model.reset_metrics()
        self.before_step(self.model, batch)
        self.rate = float(ops.convert_to_numpy(self.model.optimizer.learning_rate))

    def on_train_batch_end(self, batch, logs=None):
        self.logs.append({**logs, "lr": self.rate})

    def on_epoch_end(self, epoch, logs=None):
        self.weights = self.model.get_weights()
        self.evaluation = {
            f"eval_{name[4:]}": one for name, one in logs.items() if name.startswith("val_")
        }


@draws.left_alone()
def same_as_fit(job, before_step=lambda model, step: None):
    """Weights, each step's metrics and the evaluation; then the export, with the optimizer's state."""
    keras.utils.clear_session(free_memory=False)
    model, seen = job.model(), EachStep(job, before_step)
    if not model.built:
        model(job.batches[0][0])
    model.set_weights(job.first)
    model.run_eagerly = True  # for so few steps, it is much faster
    model.fit(
        Batches(job.batches),
        shuffle=False,
        verbose=0,
        callbacks=[seen],
        class_weight=job.class_weight,
        validation_data=as_tensors(job.data(1)),
        validation_batch_size=EVALUATION_BATCH,
    )
    assert any(not np.allclose(*pair) for pair in zip(job.first, seen.weights, strict=True))
    all_close(job.weights(), seen.weights)
    for ours, theirs in zip(job.logs, seen.logs, strict=True):
        assert ours == pytest.approx(theirs, rel=1e-3, abs=1e-5), (ours, theirs)
    assert job.evaluation == pytest.approx(seen.evaluation, rel=1e-3), (
        job.evaluation,
        seen.evaluation,
    )
    loaded, inputs = job.exported(), as_tensors(job.batches[0][0])
    all_close(loaded.get_weights(), model.get_weights())
    all_close(loaded.optimizer.variables, model.optimizer.variables)
    all_close(keras.tree.flatten(loaded(inputs)), keras.tree.flatten(model(inputs)))


def as_tensors(arrays):
    return keras.tree.map_structure(tf.constant, arrays)


def all_close(ours, theirs):
    for one, other in zip(ours, theirs, strict=True):
        np.testing.assert_allclose(np.asarray(one), np.asarray(other), **CLOSE)


def refused(reason, model=models.small, data=models.table, **options):
    with pytest.raises(DistroMLError, match=reason):
        Job(model, data, **options)


def calling(function):
    """A model with a layer that is ``function(layer, x)``."""

    class Own(keras.Layer):
        def build(self, shape):
            self.kept = self.add_weight((), "zeros", trainable=False, name="kept")

        def call(self, x):
            return function(self, x)

        def compute_output_shape(self, shape):
            return shape

    return lambda: models.small(Own(), optimizer=keras.optimizers.SGD(0.0))


# --- against model.fit ---------------------------------------------------------------------------------------------


def check_regularizers_frozen_layers_sample_weights_and_the_optimizers_options():
    same_as_fit(Job(models.regularized, models.weighted_table, accumulate=2).train())


def check_several_inputs_and_outputs_and_metrics_that_are_no_means():
    same_as_fit(Job(models.two_heads, models.two_tables).train())


def check_a_mean_over_sample_weights_that_are_class_weights():
    job = Job(models.by_weights, models.table, class_weight={0: 4.0, 2: 0.25})
    same_as_fit(job.train())


def check_a_mask_and_an_embedding():
    def with_dense_gradients(model, step):
        """Keras's Adam squares the slices of a word that comes twice before it adds them, on TensorFlow alone."""
        apply = keras.optimizers.Adam.apply
        model.optimizer.apply = lambda given, weights: apply(
            model.optimizer, [*map(tf.convert_to_tensor, given)], weights
        )

    same_as_fit(
        Job(models.tagger, models.words, workers=2, accumulate=2).train(), with_dense_gradients
    )


def check_a_masked_loss_beside_another_one():
    same_as_fit(Job(models.tagger_with_topic, models.words_and_topics, workers=2, ranks=2).train())


def check_a_subclassed_model_with_add_loss():
    job = Job(models.penalized, models.table).train()
    with pytest.MonkeyPatch.context() as patch:  # as on the user's machine, in another folder
        patch.delitem(sys.modules, models.__name__)
        patch.setattr(sys, "path", [])
        patch.chdir("/")
        with pytest.raises(InvalidRequest, match=r"looked for in keras_models\.py"):
            job.exported()
    same_as_fit(job)


def check_texts_and_an_adapted_vocabulary():
    same_as_fit(Job(models.reader, models.texts).train())


def check_batch_normalization_and_random_layers_on_one_worker():
    job, seeds = Job(models.noisy, models.table, workers=1), []
    engine = job.adapter.engine
    generators = [one.seed_generator.state for one in engine._model.layers[2:4]]
    differentiate = engine.differentiate

    def noting_seeds(*arguments):
        found = differentiate(*arguments)
        seeds.append([one.numpy() - [0, 1] for one in generators])
        return found

    def same_seeds(model, step):
        for layer, seed in zip(model.layers[2:4], seeds[step], strict=True):
            layer.seed_generator.state.assign(seed)

    engine.differentiate = noting_seeds
    same_as_fit(job.train(), same_seeds)


# --- where a batch's parts are on their own ---------------------------------------------------------------------------


def check_the_moving_mean_is_that_of_the_whole_batch():
    job = Job(models.noisy, models.table).train(1)
    (kernel, bias), moving_mean = job.first[:2], job.weights()[4]
    all_close([moving_mean], [0.2 * (job.batches[0][0] @ kernel + bias).mean(0)])


def check_random_layers_draw_by_the_seed_of_the_part_alone():
    def model():
        given = keras.Input((models.FEATURES,))
        twins = [layers.Dropout(0.5, seed=7)(given) for _ in range(2)]
        noise = layers.Lambda(
            lambda x: x + keras.random.normal(ops.shape(x)), output_shape=(models.FEATURES,)
        )
        built = keras.Model(
            given,
            [layers.Dense(1)(noise(given)), layers.Subtract()(twins), layers.Dropout(0.5)(given)],
        )
        built.compile("sgd", ["mse"] * 3)
        return built

    def data(seed=0):
        x = models.table(seed)[0]
        return x, (x[:, :1], 0 * x, 0 * x)

    def losses(job, seed):
        found = job.adapter.engine.differentiate(job.state.model.weights(), data(), seed, Part())
        return list(job.adapter.engine.summarize_training(found.sums).values())

    job, replacement = Job(model, data), Job(model, data)
    first, second = losses(job, 1), losses(job, 2)
    assert losses(replacement, 2) == second
    assert sorted(one == other for one, other in zip(first, second, strict=True)) == [
        False,
        False,
        True,
    ]
    assert 0 in first, "layers that were given the same seed draw the same"
    with pytest.raises(InvalidRequest, match="Keras cannot save this model"):
        job.exported()


class Augmented:
    """Single samples, whose inputs pass through ``function``."""

    def __init__(self, function):
        self.function, (self.x, self.y) = function, models.table()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return np.asarray(self.function(self.x[index].astype("float32"), index)), self.y[index]


def check_a_dataset_draws_by_its_place_in_the_run_alone():
    def data(_=0):
        image, mask = (layers.GaussianNoise(1.0, seed=7) for _ in range(2))

        def noisy(x, _):
            noise = image(0 * x, training=True)
            own = keras.random.normal(x.shape) + np.random.normal()
            assert np.array_equal(noise, mask(0 * x, training=True)), "the same seed draws the same"
            return ops.concatenate([noise[:3], own[:3]])

        return Augmented(noisy)

    def read(*steps):
        job = Job(models.small, data, workers=1)

        def of_rank(group):
            dist = Dist(group, 1)
            source = open_source(job.ranks[0], dist)
            return [source.at(step, dist)[0].batch[0] for step in steps]

        return run_ranks(1, of_rank)[0]

    (first, second, repeated), (of_replacement,) = read(0, 1, 1), read(1)
    assert second.tolist() == repeated.tolist() == of_replacement.tolist()
    assert len(np.unique([first, second])) == first.size + second.size


def check_what_numpy_draws_in_a_trace_is_the_same_in_each_process():
    model, losses = calling(lambda _, x: x + np.random.normal() * x), []
    for place in range(2):
        job = Job(model, models.table, workers=1)
        np.random.seed(place)
        engine, weights = job.adapter.engine, job.state.model.weights()
        losses.append(engine.summarize(engine.measure(weights, models.table(), 45, 0)))
    assert losses[0] == losses[1]


def check_a_graph_does_not_depend_on_earlier_batches_and_a_spare_has_all():
    job = Job(models.tagger, models.words)
    job.ranks[0].compile_ahead()
    passes = job.adapter.engine._passes
    compiled = dict(passes._traced)
    x, y = models.words()
    job.adapter.engine.differentiate(job.state.model.weights(), (x[:7, :3], y[:7, :3]), 0, Part())
    job.train()
    assert passes._traced == compiled
    assert (
        Job(models.tagger, models.words).adapter.engine.describe() == job.adapter.engine.describe()
    )


def check_lora_and_a_single_frozen_weight_are_exported():
    def model():
        built = models.small()
        built.layers[0].enable_lora(2)
        built.layers[1].bias.trainable = False
        built.compile("adam", models.scores())
        return built

    job = Job(model, models.table).train(2)
    trained, x = model(), models.table()[0]
    trained.set_weights(job.weights())
    all_close([job.exported()(x)], [trained(x)])


def check_bfloat16_and_several_optimizers():
    def model():
        optimizers = keras.optimizers.OptimizerMap(
            keras.optimizers.SGD(0.25), {".*bias": keras.optimizers.Adam()}
        )
        return models.small(
            layers.Dense(4, dtype="mixed_bfloat16"),
            layers.Dense(4, dtype="bfloat16"),
            optimizer=keras.optimizers.MultiOptimizer(optimizers),
        )

    job = Job(model, models.table).train(10)
    assert job.logs[-1]["loss"] < job.logs[0]["loss"]
    assert job.logs[-1]["lr"] == pytest.approx(0.001)
    for saved, trained in zip(job.exported().get_weights(), job.weights(), strict=True):
        assert saved.tobytes() == trained.tobytes()


# --- refusals ---------------------------------------------------------------------------------------------------------


def check_other_loops_are_refused():
    class Gan(keras.Sequential):
        def train_step(self, data):
            return {}

    refused("Gan overrides train_step", Gan)
    refused("call model.compile", keras.Sequential)
    refused("compiled keras.Model, not Dense", lambda: layers.Dense(1))
    refused("run_eagerly", lambda: models.small(run_eagerly=True))
    scaled = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD())
    refused("Loss scaling", lambda: models.small(optimizer=scaled))
    refused("callbacks", callbacks=[])
    refused("must define build_model", build_model=KerasAdapter.build_model)


def check_data_that_orders_itself_is_refused():
    refused("tf.data.Dataset", data=lambda _=0: tf.data.Dataset.from_tensor_slices(models.table()))
    refused("PyDataset", data=lambda _=0: Batches([models.table()]))
    refused("has 4 parts", data=lambda _=0: models.table() * 2)
    refused(
        "class_weight cannot be used with sample weights",
        data=models.weighted_table,
        class_weight={0: 2},
    )


def check_a_dataset_whose_draws_a_recovery_would_change_is_refused():
    def later(draw):
        return lambda _=0: Augmented(lambda x, index: x + draw([]) if index > BATCH else x)

    for draw in (tf.random.normal, tf.function(keras.random.normal, autograph=False)):
        job = Job(models.small, later(draw), workers=1)
        with pytest.raises(DistroMLError, match="A dataset draws with"):
            job.train(1)
    Job(models.small, lambda _=0: (tf.random.normal((45, 6)).numpy(), models.table()[1]), workers=1)


def check_layers_that_need_the_whole_batch_or_its_order_are_refused():
    def stateful():
        model = keras.Sequential(
            [keras.Input((6,), 4), layers.Reshape((3, 2)), layers.SimpleRNN(3, stateful=True)]
        )
        model.compile("sgd", models.scores())
        return model

    refused("stateful RNN", stateful, workers=1)
    refused("synchronized=True", lambda: models.small(layers.BatchNormalization(synchronized=True)))
    refused(
        "SpectralNormalization", lambda: models.small(layers.SpectralNormalization(layers.Dense(4)))
    )


def check_state_that_a_recovery_would_lose_is_refused():
    hidden, generator = tf.Variable(0.0, name="hidden"), keras.random.SeedGenerator(1)
    refused("changes the variable 'hidden'", calling(lambda _, x: x + hidden.assign_add(1.0)))
    refused(
        "seed_generator_state", calling(lambda _, x: keras.random.dropout(x, 0.5, seed=generator))
    )
    refused(
        "uses tf.random",
        calling(lambda _, x: tf.cond(x[0, 0] > 0, lambda: tf.nn.dropout(x, 0.5), lambda: x)),
    )
    refused(
        "kept', whose aggregation is 'none'",
        calling(lambda own, x: (own.kept.assign(ops.max(x)), x)[1]),
    )


def check_a_trace_that_would_differ_from_the_next_is_refused():
    def counted(own, x):
        own.calls = getattr(own, "calls", 0) + 1
        return x * own.calls

    def noted(own, x):
        own.last, own.rows = x, x.shape[0]
        return x

    rng = np.random.default_rng(0)
    refused("draws from <lambda>'s rng.*keras.random", calling(lambda _, x: x * rng.normal()))
    refused("changes Own.calls", calling(counted))
    refused(
        "draws from",
        lambda: models.small(loss=lambda _, scores: ops.mean(scores, -1) * rng.normal()),
    )
    Job(calling(noted), models.table, workers=1).train(1)


def check_a_checkpoint_with_another_normalization_is_refused():
    norm = layers.Normalization()
    norm.adapt(models.table()[0][:, :4])
    job = Job(lambda: models.small(norm), models.table, workers=1)
    job.weights()[2] += 1  # as init_from would
    with pytest.raises(DistroMLError, match="Adapt the Normalization layer"):
        job.train(1)


def check_what_does_not_add_up_over_parts_is_refused():
    class Largest(keras.metrics.Sum):
        def update_state(self, y_true, y_pred, sample_weight=None):
            self.total.assign(ops.maximum(self.total, ops.max(y_pred)))

    refused("is not a sum", lambda: models.small(metrics=[Largest()]))
    refused("reduction=None", lambda: models.small(loss=models.scores(reduction=None)))
    summing = calling(lambda own, x: (own.add_loss(ops.sum(x**2)), x)[1])
    refused("is a sum over the samples", summing)
    Job(summing, models.table, workers=1)
    refused(
        "leave out hyperparameters.accumulate",
        models.tagger_with_topic,
        models.words_and_topics,
        resources={"min_workers": 1},
    )


def main():
    report, *names = sys.argv[1:]
    warnings.simplefilter("ignore")
    failures = {}
    for name in names or [one for one in globals() if one.startswith("check_")]:
        try:
            globals()[name]()
            failures[name] = ""
        except (Exception, pytest.fail.Exception):
            failures[name] = traceback.format_exc()
    Path(report).write_text(json.dumps(failures))


if __name__ == "__main__":
    main()
