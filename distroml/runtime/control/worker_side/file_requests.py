"""A worker's requests to its agent to fetch files to this node, or to store a script's output.

Fetching is needed because each file of the ``local`` store is on only some nodes. Pending requests are resent to a
restarted agent.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from msgspec.structs import replace

from distroml.errors import StoreError
from distroml.model import Checkpoint
from distroml.model.reports import CHECKPOINT_ERRORS
from distroml.runtime.control.messages import (
    CheckpointHere,
    FilesDone,
    FilesRequest,
    NeedCheckpoint,
)

Request = NeedCheckpoint | FilesRequest
Reply = CheckpointHere | FilesDone

POLL_S = 0.1
"""How often a waiting rank checks whether its generation is over."""


class CommitQueued(StoreError):
    """Files could not be stored yet. The Raft log records this, and the agent keeps retrying."""


class Supply:
    """A thread-safe client that sends file requests to the agent and waits for the responses.

    Args:
        send: queues a frame to the agent.
    """

    def __init__(self, send: Callable[[Request], None]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._numbers = 0
        self._asked: dict[int, Request] = {}
        self._replies: dict[int, Reply] = {}

    def standing(self) -> list[Request]:
        """Return the pending requests, which must be resent to a restarted agent."""
        with self._changed:
            return list(self._asked.values())

    def need(
        self,
        checkpoint: Checkpoint,
        *,
        manifest_only: bool = False,
        mend: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        """Block until the agent has fetched a checkpoint's files to this node.

        Args:
            check: called periodically. It may raise to abort the wait.

        Raises:
            CorruptCheckpoint: no node has a valid copy of some file.
            CheckpointAway: no reachable node has a copy of some file.
            StoreError: the files are unavailable for another reason.
        """
        need = NeedCheckpoint(
            number=0, checkpoint=checkpoint, manifest_only=manifest_only, mend=mend
        )
        reply = self._ask(need, check)
        assert isinstance(reply, CheckpointHere)
        if reply.problem:
            error = CHECKPOINT_ERRORS.get(reply.kind, StoreError)
            raise error(reply.problem, checkpoint_step=checkpoint.step)

    def files(self, request: FilesRequest, check: Callable[[], None]) -> FilesDone:
        """Send a file request to the agent, and block until its response arrives.

        Raises:
            StoreError: the request failed.
        """
        reply = self._ask(request, check)
        assert isinstance(reply, FilesDone)
        if reply.problem:
            raise (CommitQueued if reply.is_noted else StoreError)(reply.problem)
        return reply

    def _ask(self, request: Request, check: Callable[[], None]) -> Reply:
        with self._changed:
            self._numbers += 1
            need = replace(request, number=self._numbers)
            self._asked[need.number] = need
        try:
            self._send(need)
            with self._changed:
                while need.number not in self._replies:
                    self._changed.wait(POLL_S)
                    check()
                return self._replies[need.number]
        finally:
            with self._changed:
                del self._asked[need.number]
                self._replies.pop(need.number, None)

    def take(self, reply: Reply) -> None:
        """Deliver the agent's response to the waiting caller. Called in the reading thread."""
        with self._changed:
            if reply.number in self._asked:
                self._replies[reply.number] = reply
                self._changed.notify_all()
