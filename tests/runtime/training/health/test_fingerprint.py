"""Every way to a fingerprint gives the same, and any flipped bit changes it."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.training.health.fingerprint import (
    SMALL_BYTES,
    fingerprint,
    fingerprint_of_bytes,
    fingerprints,
    verifying,
)
from distroml.runtime.training.health.holders.trace import Tracer
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view

DTYPES = [
    torch.float32,
    torch.bfloat16,
    torch.float64,
    torch.int8,
    torch.float8_e4m3fn,
    torch.complex64,
]


@st.composite
def tensors(draw):
    dtype, rows, columns = (
        draw(st.sampled_from(DTYPES)),
        draw(st.integers(2, 5)),
        draw(st.integers(2, 7)),
    )
    size = rows * columns * dtype.itemsize
    data = bytearray(draw(st.binary(min_size=size, max_size=size)))
    whole = torch.frombuffer(data, dtype=dtype).view(rows, columns)
    return draw(st.sampled_from([whole, whole.T, whole[1:], whole[:, 1], whole[1, 1]]))


@pytest.mark.integration
@given(tensors(), st.data())
def test_fingerprint_depends_only_on_the_bytes_and_on_every_bit(tensor, data):
    (found,) = fingerprints([tensor])
    assert found == int(fingerprint(tensor)) == fingerprint_of_bytes(tensor_view(tensor))
    tracer = Tracer()
    tracer.follow({0: [tensor]})
    assert tracer.take() == {0: found}

    flipped = flat_bytes(tensor).clone()
    flipped[data.draw(st.integers(0, tensor.nbytes - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert fingerprints([flipped]) != [found]


def test_the_trace_follows_weights_into_new_memory():
    small, large = torch.nn.Parameter(torch.ones(4)), torch.ones(SMALL_BYTES)
    tracer = Tracer()
    tracer.follow({0: [small, large]})
    seen = [tracer.take()[0]]
    small.data = torch.zeros(4)
    seen.append(tracer.take()[0])
    large[7] = 2
    assert len({*seen, tracer.take()[0]}) == 3


def test_a_copy_that_is_not_what_was_compared_is_refused():
    weights = torch.ones(4)
    check = verifying({"w": fingerprints([weights])[0]}, lambda tensor: False)
    copy = TensorBytes("w", "F32", (4,), tensor_view(weights))
    assert check(copy) is False
    weights[2] = 2
    with pytest.raises(DistroMLError, match="'w' has changed since its holders compared it"):
        check(copy)
