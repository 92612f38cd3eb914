"""The order and the extent of a rollback."""

from functools import partial

import pytest

from distroml.runtime.training.step.undo.log import Scope, UndoLog


@pytest.mark.parametrize(
    ("scope", "expected"),
    [
        (Scope.PART, ["PART"]),
        (Scope.SHARD, ["SHARD", "PART"]),
        (Scope.ATTEMPT, ["SHARD", "PART", "ATTEMPT"]),
    ],
)
def test_a_rollback_runs_its_scope_newest_first_and_can_be_repeated(scope, expected):
    undo, restored = UndoLog(), []
    undo.cover_weights(partial(restored.append, "weights"))
    for pushed in (Scope.ATTEMPT, Scope.PART, Scope.SHARD):
        undo.push(partial(restored.append, pushed.name), pushed)
    undo.rollback(scope)
    undo.rollback(scope)
    assert restored == 2 * expected


def test_weights_are_restored_first_and_only_from_their_newest_copy():
    undo, restored = UndoLog(), []
    assert not undo.covers_weights
    undo.cover_weights(partial(restored.append, "older copy"))
    undo.cover_weights(partial(restored.append, "newer copy"))
    undo.push(partial(restored.append, "gradients"))
    undo.rollback(weights=True)
    assert restored == ["newer copy", "gradients"]
