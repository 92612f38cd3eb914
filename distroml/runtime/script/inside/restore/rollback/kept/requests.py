"""Agreement of all ranks on the step boundary at which they take a snapshot that someone has asked for.

A rank cannot just stop at its next boundary: another may have passed it, and wait for that rank in a collective. So a
background thread on each rank votes for the next boundary that its script has not passed, and all choose the latest.
A script waits at a boundary only during such a vote. Without a request, the ranks exchange nothing.
"""

from __future__ import annotations

import pickle
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from distroml.runtime.script.inside.restore.rollback.network.peers import Network, Peers


class Target(NamedTuple):
    """An agreed snapshot."""

    boundary: int
    is_last: bool


class Requests:
    """One rank's part in the votes, which travel along the tree of ranks.

    Args:
        on_break: is called once a rank is gone, after which no vote can succeed.
    """

    def __init__(
        self, network: Network, on_break: Callable[[], None], channel: str = "requests"
    ) -> None:
        tree = Peers(network)
        self._network, self._parent, self._children = network, tree.parent, tree.children
        self._neighbors = [*tree.children, *([] if tree.parent is None else [tree.parent])]
        self._on_break, self._channel = on_break, channel
        self._work: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._passed = 0
        """The number of boundaries that the script has passed."""
        self._votes: list[int] | None = None
        """The votes of this rank and of its children so far, during a vote."""
        self._wishes: list[bool] = []
        """On the root, ``is_last`` of the requests that the present vote serves."""
        self._targets: list[Target] = []
        """The results that lie ahead. A later one replaces none, since some rank may be at the earlier one already."""
        self._is_broken = False
        start = partial(threading.Thread, name="distroml-requests", daemon=True)
        start(target=self._work_off).start()
        for peer in self._neighbors:
            start(target=self._listen, args=(peer,)).start()

    def ask(self, *, is_last: bool) -> None:
        """Have all ranks take a snapshot soon. Any thread may call this, and so may a signal's handler."""
        self._work.put(partial(self._on_wish, is_last))

    def pass_boundary(self) -> Target | None:
        """Count a step boundary, and return the agreed snapshot if it belongs here. All ranks get the same result."""
        with self._changed:
            if self._votes is not None:
                with self._network.in_time():
                    self._changed.wait_for(lambda: self._votes is None)
            self._passed += 1
            due = [target for target in self._targets if target.boundary == self._passed]
            self._targets = [target for target in self._targets if target not in due]
            return max(due, default=None)

    def _listen(self, peer: int) -> None:
        for data in self._network.links.posted(self._channel, peer):
            name, *arguments = pickle.loads(data)
            self._work.put(partial(getattr(self, name), *arguments))
        self._work.put(self._break)

    def _work_off(self) -> None:
        while not self._is_broken:
            work = self._work.get()
            with self._changed:
                work()
                self._changed.notify_all()
        self._on_break()

    def _call(self, peer: int, method: Callable[..., None], *arguments: object) -> None:
        self._network.links.post(self._channel, peer, [pickle.dumps((method.__name__, *arguments))])

    def _on_wish(self, is_last: bool) -> None:
        if self._parent is not None:
            self._call(self._parent, self._on_wish, is_last)
            return
        self._wishes.append(is_last)
        if self._votes is None:
            self._on_poll()

    def _on_poll(self) -> None:
        self._votes = []
        for child in self._children:
            self._call(child, self._on_poll)
        self._on_vote(self._passed + 1)

    def _on_vote(self, boundary: int) -> None:
        assert self._votes is not None
        self._votes.append(boundary)
        if len(self._votes) <= len(self._children):
            return
        if self._parent is not None:
            self._call(self._parent, self._on_vote, max(self._votes))
        else:
            wishes, self._wishes = self._wishes, []
            self._on_result(max(self._votes), any(wishes))

    def _on_result(self, boundary: int, is_last: bool) -> None:
        for child in self._children:
            self._call(child, self._on_result, boundary, is_last)
        self._targets.append(Target(boundary, is_last))
        self._votes = None

    def _break(self) -> None:
        for peer in self._neighbors:
            self._call(peer, self._break)
        self._votes, self._is_broken = None, True
