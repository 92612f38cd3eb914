"""Cancelling tasks and waiting for them."""

from __future__ import annotations

import asyncio

import pytest

from distroml.common.tasks import cancel_all


async def fail_in_cleanup() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0)
        raise ValueError("cleanup")


async def test_all_have_ended_although_their_cleanup_fails() -> None:
    tasks = [asyncio.create_task(fail_in_cleanup()) for _ in range(2)]
    await asyncio.sleep(0)
    await asyncio.wait_for(cancel_all(iter(tasks)), 30)
    assert [type(task.exception()) for task in tasks] == [ValueError, ValueError]


async def test_the_caller_can_be_cancelled_while_it_waits() -> None:
    task = asyncio.create_task(fail_in_cleanup())
    stopping = asyncio.create_task(cancel_all([task]))
    await asyncio.sleep(0)
    stopping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(stopping, 30)
