"""The user's settings for NCCL decide whether a group can be aborted, and whether an error ends the process."""

import pytest

from distroml.runtime.script.inside.groups.detachable import nccl

CURRENT = (2, 29, 7)


@pytest.mark.parametrize(
    ("environ", "blocking", "version", "named"),
    [
        ({}, None, CURRENT, ""),
        ({"NCCL_COMM_BLOCKING": "0"}, None, CURRENT, ""),
        ({"NCCL_COMM_BLOCKING": "1"}, 0, CURRENT, "NCCL_COMM_BLOCKING"),
        ({}, 1, CURRENT, "options"),
        ({"TORCH_NCCL_USE_COMM_NONBLOCKING": "0"}, None, CURRENT, "TORCH_NCCL_USE"),
        ({"TORCH_NCCL_USE_COMM_NONBLOCKING": "0"}, 0, CURRENT, ""),  # torch prefers the options
        ({}, None, (2, 26, 2), "2.26"),
    ],
)
def test_a_communicator_stays_blocking_if_the_user_asks_or_nccl_needs_it(
    environ, blocking, version, named
):
    why = nccl.why_blocking(environ, blocking, version)
    assert named in why
    assert bool(why) == bool(named)


@pytest.mark.parametrize(
    ("environ", "ends"),
    [
        ({}, True),
        ({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}, True),
        ({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"}, False),
        ({"NCCL_ASYNC_ERROR_HANDLING": "0"}, False),
        ({"TORCH_NCCL_BLOCKING_WAIT": "True"}, False),
    ],
)
def test_an_error_ends_only_a_process_that_torch_would_have_ended(environ, ends):
    assert nccl.ends_process(environ) is ends
