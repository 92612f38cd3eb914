"""A backward pass in two halves gives the gradients of a whole one."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from distroml.runtime.training.strategies.mesh.pipeline.backward import Backward

STAGES: dict[str, Callable[..., list[Tensor]]] = {
    "ends_in_a_view": lambda x, a, b, w: [(x @ w + a * b).T],
    "weight_used_twice": lambda x, a, b, w: [torch.addmm(b, torch.addmm(a, x, w), w)],
    "output_of_weights_alone": lambda x, a, b, w: [x @ w, a * b],
    "input_detached": lambda x, a, b, w: [x.detach() @ w],
    "operation_with_two_outputs": lambda x, a, b, w: [
        torch.mul(*torch._foreach_mul([x, x], [a, b]))
    ],
    "no_weight": lambda x, a, b, w: [x.relu()],
}


@pytest.mark.parametrize("stage", STAGES)
def test_split_backward_computes_input_then_weight_gradients(stage: str) -> None:
    leaves = [torch.randn(3, 3, requires_grad=True) for _ in range(4)]
    outputs = STAGES[stage](*leaves)
    gradients = [torch.randn(3, 3) for _ in outputs]
    expected = torch.autograd.grad(STAGES[stage](*leaves), leaves, gradients, allow_unused=True)
    inputs, *weights = leaves

    backward = Backward(outputs, gradients)
    backward.to_inputs([inputs], weights)
    torch.testing.assert_close([one.grad for one in leaves], [expected[0], None, None, None])
    backward.finish(weights)
    torch.testing.assert_close([one.grad for one in weights], expected[1:])


def test_the_second_half_calls_hooks_for_accumulated_gradients() -> None:
    inputs, weight = (torch.ones(3, 3, requires_grad=True) for _ in range(2))

    def clear_first_row(parameter: Tensor) -> None:
        parameter.grad[0] = 0

    weight.register_post_accumulate_grad_hook(clear_first_row)
    backward = Backward([(inputs @ weight).relu()], [torch.ones(3, 3)])
    backward.to_inputs([inputs], [weight])
    backward.finish([weight])
    assert weight.grad[:, 0].tolist() == [0, 3, 3]
