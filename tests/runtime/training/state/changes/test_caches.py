"""The parts of a layer's cache or lazy setup stay consistent, as in plain PyTorch, after a rollback and on a new rank."""

import re
from copy import deepcopy
from types import SimpleNamespace

import msgspec
import pytest
import torch

from distroml.runtime.training.recovery.drift.alignment import align
from distroml.runtime.training.state import guesses
from distroml.spec.strategies import STRATEGIES
from tests.runtime.training.state.changes import caches, kinds
from tests.runtime.training.strategies.harness import Kill, RankFailed, job, play, undisturbed
from tests.runtime.training.strategies.sharding.generations import Rank, train
from tests.runtime.training.strategies.test_first_weights import of_another_job, tensors_in
from tests.runtime.worker import loops
from tests.runtime.worker.rank_threads import run_ranks

STEPS = len(caches.LENGTHS)
PREALLOCATED = [
    "Preallocated",
    "PreallocatedLarge",
    "PreallocatedBuffers",
    "PreallocatedPersistent",
]
RESIZED_PERSISTENT = ["OnlyPersistentBuffer", "PersistentToMaximum"]
OWN_LAYERS = [
    "LengthAndTable",
    "TwoTables",
    "TwoConstants",
    "TwoDicts",
    "LengthAndBuffer",
    "FlagAndTable",
    "PrivateLength",
    "BufferAndMask",
    "LengthInDict",
    "ScaledOnceGrown",
    "ResizedInPlace",
    "ReturnedTables",
    "RefilledPersistent",
    "SparseConstant",
    "LengthInBuffer",
    *PREALLOCATED,
    "ScaledFrequencies",
    "ScaledByPositions",
    "PersistentFrequencies",
    "ScaledInPlace",
    "ScaledTable",
    "FlagAndHook",
    "HookAndMessage",
    "HookAndTable",
    "HooksInLoop",
    "FlagAndWeightHook",
]
ROPE = [pytest.param(name, marks=pytest.mark.frameworks) for name in ("DynamicRope", "LongRope")]
LAYERS = [*OWN_LAYERS, *ROPE]
UNEVEN = [
    ("Uneven", "LengthAndBuffer"),
    ("Uneven", "PrivateLength"),
    ("Uneven", "ReturnedTables"),
    ("Uneven", "OnlyBuffer"),
    ("Uneven", "HiddenCache"),
    ("Uneven", "LengthFromMaximum"),
    ("Uneven", "LengthInBuffer"),
    *(("Uneven", layer) for layer in PREALLOCATED + RESIZED_PERSISTENT),
    ("Uneven", "ScaledInPlace"),
    ("Uneven", "ScaledByPositions"),
    ("UnevenDeclared", "ScaledAttribute"),
    ("UnevenDeclared", "ScaledTable"),
    pytest.param("Uneven", "LongRope", marks=pytest.mark.frameworks),
    pytest.param("Uneven", "DynamicRope", marks=pytest.mark.frameworks),
]
WARNED = ("LongRope", "HooksInLoop", "HiddenCache", "HugeToMaximum", *RESIZED_PERSISTENT)
"""The layers that get a warning, although their result is right in these tests. All others must pass in strict mode."""
IN_ATTRIBUTES = ["LengthAndTable", "TwoTables", "TwoConstants", "TwoDicts", "ReturnedTables"]
IN_BUFFERS = [
    "LengthAndBuffer",
    "PrivateLength",
    "BufferAndMask",
    "LengthInDict",
    "ResizedInPlace",
    "OnlyBuffer",
    "LengthInBuffer",
    "Preallocated",
    "PreallocatedLarge",
    "PreallocatedBuffers",
    "ScaledFrequencies",
    "ScaledInPlace",
    "ScaledTable",
]
GROUPS = {
    "attributes": IN_ATTRIBUTES,
    "buffers": IN_BUFFERS,
    "persistent": ["RefilledPersistent", "PreallocatedPersistent", "PersistentFrequencies"],
    "hooks": ["HookAndMessage", "HookAndTable"],
}
"""The layers that may share a job, which saves starting workers for each.

A layer stays alone if it changes what the runtime does for the whole job, because that could hide the fault of another.
That is so if it fails a strict job, has variables that ranks compare or mirror, needs a second round, is too large to
copy, or ties shards to their workers. Audits restore no attribute in a step that sets a flag, so hooks are a group apart.
"""
pytestmark = pytest.mark.usefixtures("strict_job")


def adapter_with(layer, adapter="Lengthening"):
    return type("Adapter", (getattr(caches, adapter),), {"layer": getattr(caches, layer)})


def plain_weights(kind, workers, accumulate):
    """Train a replica per worker in plain PyTorch, and average their gradients as DDP does."""
    adapters = [kind() for _ in range(workers)]
    models = [adapter.build_model(None) for adapter in adapters]
    optimizers = [adapters[0].build_optimizer(None, model) for model in models]
    no_optimizer = SimpleNamespace(zero_grad=lambda: None, step=lambda: None)
    for step in range(STEPS):
        for shard, model in enumerate(models):
            model.zero_grad()
            state = SimpleNamespace(module=model, optimizer=no_optimizer)
            dist = SimpleNamespace(step=step, shard=shard, backward=torch.Tensor.backward)
            columns = (column.chunk(accumulate) for column in kinds.points()[shard::workers])
            for batch in zip(*columns, strict=True):
                adapters[shard].train_step(state, batch, dist)
        for copies in zip(*(model.parameters() for model in models), strict=True):
            gradient = sum(copy.grad for copy in copies) / (workers * accumulate)
            for copy in copies:
                copy.grad = gradient.clone()
        for optimizer in optimizers:
            optimizer.step()
    return [
        {f"model.{name}": weight for name, weight in model.state_dict().items()} for model in models
    ]


def assert_as_plain(kind, weights, accumulate=1, shard=0):
    expected = plain_weights(kind, 2, accumulate)[shard]
    torch.testing.assert_close({name: weights[name] for name in expected}, expected)


@pytest.mark.integration
@pytest.mark.parametrize("layer", LAYERS)
def test_shards_micro_batches_and_a_resume_match_plain_pytorch(layer):
    guesses.begin_job(is_strict=layer not in WARNED)
    kind, fields = adapter_with(layer), {"hyperparameters": {"accumulate": 2}}
    trained = None
    for ranks, steps in ((1, 3), (2, 5), (1, STEPS)):
        trained = train(kind, 2, ranks=ranks, steps=steps, before=trained, **fields)
    assert_as_plain(kind, trained.state.tensors, accumulate=2)


@pytest.mark.integration
@pytest.mark.parametrize(
    "kind", [adapter_with("FlagAndActivationHook"), caches.Inspecting], ids=["flag", "counter"]
)
def test_state_that_guards_a_temporary_hook_is_saved(kind):
    resumed = train(kind, 2, steps=STEPS, before=train(kind, 2, steps=2))
    assert_as_plain(kind, resumed.state.tensors)


@pytest.mark.integration
@pytest.mark.parametrize(
    "layer", ["HookAndInitialization", "HookAndWeightCopy", "HookAndTableOfWeights"]
)
def test_a_resume_does_not_repeat_a_setup_that_does_more_than_register_a_hook(layer):
    kind = adapter_with(layer)
    resumed = train(kind, 2, steps=STEPS, before=train(kind, 2, steps=3))
    assert_as_plain(kind, resumed.state.tensors)


@pytest.mark.parametrize(
    "layer", ["LengthAndBuffer", "PrivateLength", "ScaledFrequencies", "HiddenCache"]
)
def test_a_grown_cache_is_valid_after_loading_a_state_in_which_it_never_grew(layer):
    rank = Rank(adapter_with(layer), loops.spec_of())
    state, short = rank.run.state, torch.ones(1, 1, 6)
    initial = deepcopy(rank.run.blob(rank.strategy))
    expected = state.model(short)
    state.model(torch.ones(1, 5, 6))
    rank.run.take(rank.strategy, initial, 0)
    assert state.model(short).equal(expected)


def test_a_hook_that_a_step_leaves_gets_one_warning(capfd):
    train(adapter_with("CountAndHook"), 1, steps=STEPS)
    assert capfd.readouterr().out.count("warning: a step has registered a hook on '1.inner'") == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("adapter", "strategy"), [("Uneven", "data_parallel"), ("SingleCall", "pipeline")]
)
def test_a_persistent_cache_that_may_not_match_its_length_gets_a_warning(adapter, strategy, capfd):
    guesses.begin_job(is_strict=False)
    train(
        adapter_with("PersistentFrequencies", adapter),
        2,
        steps=2,
        distributed={"strategy": strategy},
    )
    assert "'1.frequencies' looks like a cache" in capfd.readouterr().out


@pytest.mark.integration
@pytest.mark.parametrize(("adapter", "layer"), UNEVEN)
def test_workers_with_different_lengths_match_plain_pytorch(adapter, layer):
    guesses.begin_job(is_strict=layer not in WARNED)
    kind = adapter_with(layer, adapter)
    spec = loops.spec_of(resources={"workers": 2})
    ranks = [Rank(kind, spec) for _ in range(2)]

    def train_with_alignment(group):
        rank = ranks[group.rank]
        rank.live(group, None, STEPS)
        buffers = [buffer.clone() for buffer in rank.run.state.model.buffers()]
        align(rank.strategy, rank.run.state)
        torch.testing.assert_close([*rank.run.state.model.buffers()], buffers)
        return rank.run.blob(rank.strategy).tensors

    for weights in run_ranks(2, train_with_alignment):
        # A persistent table is that of the worker with the longer inputs.
        assert_as_plain(kind, weights, shard=1)


@pytest.mark.integration
@pytest.mark.parametrize(
    "layer",
    ["ScaledFrequencies", "ScaledByPositions", "FlagAndHook", "SetAndHook", *PREALLOCATED, *ROPE],
)
def test_a_pipeline_matches_plain_pytorch(layer):
    # A pipeline warns of caches that depend on earlier batches, because it cannot restore them.
    guesses.begin_job(is_strict=layer not in (*WARNED, "ScaledByPositions", "DynamicRope"))
    kind = adapter_with(layer, "SingleCall")
    trained = train(kind, 2, steps=STEPS, distributed={"strategy": "pipeline"})
    assert_as_plain(kind, trained.state.tensors)


def grouped(layers):
    """Return a case for the ``layers`` of each of the ``GROUPS``, and one for each other layer."""
    groups = {name: [one for one in layers if one in group] for name, group in GROUPS.items()}
    shared = {name: group for name, group in groups.items() if len(group) > 1}
    alone = [one for one in layers if not any(one in group for group in shared.values())]
    return [*(pytest.param(group, id=name) for name, group in shared.items()), *alone]


def assert_same_bits(agent, played, expected):
    """Compare the digests of two runs, and name the layers whose models differ."""

    def differing():
        ours, theirs = (tensors_in(agent, one.checkpoint, "model.") for one in (played, expected))
        same = {name for name in ours.keys() & theirs.keys() if ours[name].equal(theirs[name])}
        return sorted({name.partition(".")[0] for name in {*ours, *theirs} - same})

    assert played.digest == expected.digest, f"these differ: {', '.join(differing())}"


def spec_of(layer, adapter="Lengthening", accumulate=1, workers=2, **fields):
    """Return a job with one layer, or with a list of layers side by side."""
    return job(
        workers=workers,
        steps=STEPS,
        entrypoint=f"{caches.__name__}:{adapter}",
        hyperparameters={"batch_size": 8 * workers, "accumulate": accumulate},
        model_options={"layers": " ".join(layer)} if isinstance(layer, list) else {"layer": layer},
        strict=layer not in WARNED,
        **fields,
    )


@pytest.mark.integration("buffers")
@pytest.mark.parametrize("layer", grouped([*LAYERS, "LargeTable"]))
def test_a_kill_while_a_cache_changes_keeps_the_result(agent, layer):
    played = play(agent, spec_of(layer), Kill(1, step=0), Kill(1, step=3))
    assert_same_bits(agent, played, undisturbed(agent, spec_of(layer)))
    assert not any(played.steps_lost)


UNEVEN_BUFFERS = [layer for layer in IN_BUFFERS if ("Uneven", layer) in UNEVEN]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "layer"),
    [
        pytest.param("Uneven", UNEVEN_BUFFERS, id="Uneven-buffers"),
        *(case for case in UNEVEN if case not in [("Uneven", one) for one in UNEVEN_BUFFERS]),
    ],
)
def test_a_kill_among_workers_with_different_lengths_keeps_the_result(agent, adapter, layer):
    spec = spec_of(layer, adapter, workers=3)  # so that the survivors' caches differ too
    played = play(agent, spec, Kill(1, step=3), Kill(0, step=5), Kill(1, step=6))
    assert_same_bits(agent, played, undisturbed(agent, spec))


@pytest.mark.slow
@pytest.mark.parametrize(
    "layer", grouped([*PREALLOCATED, *RESIZED_PERSISTENT, "LengthAndBuffer", "LengthInBuffer"])
)
def test_an_evaluation_on_longer_inputs_keeps_the_result(agent, layer):
    played = play(agent, spec_of(layer, "Evaluating", evaluate_every_n_steps=1))
    assert_same_bits(agent, played, undisturbed(agent, spec_of(layer, "Uneven")))


@pytest.mark.slow
@pytest.mark.parametrize("layer", ["ScaledInPlace", "LengthAndBuffer", "FlagAndHook"])
def test_a_kill_in_a_pipeline_keeps_the_result(agent, layer):
    spec = spec_of(layer, "SingleCall", strategy="pipeline")
    assert play(agent, spec, Kill(0, step=3)).digest == undisturbed(agent, spec).digest


@pytest.mark.integration("buffers")
@pytest.mark.parametrize("layer", grouped([*LAYERS, "LargeTable"]))
def test_audits_of_micro_batches_keep_the_result(agent, layer):
    played = play(agent, spec_of(layer, accumulate=2, health={"audit_every_n_steps": 1}))
    assert_same_bits(agent, played, undisturbed(agent, spec_of(layer, accumulate=2)))
    assert not played.ranks[0].anomalies
    if isinstance(layer, list):  # no layer may spare the others a part of their audits
        assert not re.search(
            "compute no shard|recomputation checks end", agent.log(played.ranks[0])
        )


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_caches_and_a_kill_change_no_bit_with_any_strategy(agent, strategy):
    mesh = {"mesh": {"shard": 2, "pipeline": 2}} if strategy == "hybrid" else {}
    workers = {"hybrid": 4, "hsdp": 4, "pipeline": 2, "tensor": 2}.get(strategy, 3)
    cached, uncached = (
        spec_of(layer, "UnevenSingleCall", 2, workers, strategy=strategy, distributed=mesh)
        for layer in ("AllCached", "NoneCached")
    )
    kill = Kill(1, step=3)
    assert play(agent, cached, kill).digest == play(agent, uncached, kill).digest


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_a_job_takes_the_weights_of_another_without_its_caches(agent, monkeypatch, strategy):
    saved = {
        layer: undisturbed(agent, spec_of(layer)).checkpoint
        for layer in ("AllCached", "NoneCached")
    }
    spawn, replace = agent.spawn, msgspec.structs.replace
    monkeypatch.setattr(
        agent,
        "spawn",
        lambda plan: spawn(replace(plan, join=replace(plan.join, weights_only=True))),
    )
    fields = {"strategy": strategy, "init_from": {"job": "other", "weights_only": True}}
    cached, uncached = (
        play(agent, spec_of(layer, **fields), checkpoint=of_another_job(agent, checkpoint))
        for layer, checkpoint in saved.items()
    )
    assert cached.digest == uncached.digest


@pytest.mark.slow
def test_a_cache_with_history_is_reported_in_a_job_that_may_shrink(agent):
    spec = spec_of("ScaledByPositions", "Uneven", resources={"min_workers": 1})
    with pytest.raises(RankFailed, match="min_workers"):
        play(agent, spec)


@pytest.mark.slow
@pytest.mark.parametrize("layer", ["UsedCodes", "LazyMean", "LazyPersistentMean", "BroadcastMean"])
def test_statistics_that_resemble_a_cache_survive_kills(agent, layer):
    spec = spec_of(layer, "SingleCall", workers=3)
    played = play(agent, spec, Kill(1, step=0), Kill(0, step=3), Kill((0, 1, 2), step=6))
    assert played.digest == undisturbed(agent, spec).digest


@pytest.mark.slow
@pytest.mark.parametrize("layer", ["FilledOnce", "SparseConstant"])
@pytest.mark.parametrize(
    ("strategy", "workers"),
    [("data_parallel", 1), ("fsdp", 2), ("pipeline", 2), ("parameter_server", 2)],
)
def test_a_constant_buffer_does_not_fail_a_strict_job(agent, layer, strategy, workers):
    assert play(agent, spec_of(layer, "SingleCall", 2, workers, strategy=strategy)).digest


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "layer"),
    [
        ("UnevenRowsDeclared", "PreallocatedHuge"),
        ("UnevenDeclared", "LargeTable"),
        ("Uneven", "HugeToMaximum"),
    ],
)
def test_a_length_is_not_restored_if_its_table_is_too_large_for_that(agent, adapter, layer):
    spec = spec_of(layer, adapter, workers=3)
    kills = Kill(2, step=2), Kill(2, step=3), Kill(1, step=5), Kill((0, 1, 2), step=6)
    assert play(agent, spec, *kills).digest == undisturbed(agent, spec).digest


@pytest.mark.integration
def test_local_sgd_does_not_send_a_table_on_which_the_workers_agree():
    trained = train(
        adapter_with("PreallocatedLarge"), 2, steps=STEPS, distributed={"strategy": "local_sgd"}
    )
    first = trained.ranks[0]
    assert 0 < first.sent_bytes < first.run.state.model[1].rows.cos.nbytes
