"""Finds the step boundary at which all ranks end with a snapshot, so that their run can take in another host."""

from __future__ import annotations

import os
from typing import Final

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.restore.rollback.kept.requests import Requests
from distroml.runtime.script.inside.restore.rollback.network.peers import Network

MAX_REQUESTS: Final = 8
"""How often a rank asks. Each answer costs a snapshot, and the worker's patience ends a script that can take none."""


class Growth:
    """One rank's watch for its worker's request. Without one, the ranks exchange nothing."""

    def __init__(self, network: Network) -> None:
        self._requests = Requests(network, lambda: None, "growth")
        self._path = os.path.join(os.environ[line.DIRECTORY], line.GROW)
        self._request_count, self._awaits_answer = 0, False

    def pass_boundary(self) -> bool:
        """Count a step boundary, and return whether the ranks are to end here. All ranks get the same result."""
        if not self._awaits_answer and self._request_count < MAX_REQUESTS:
            with log.unseen():
                self._awaits_answer = os.path.exists(self._path)
            if self._awaits_answer:
                self._request_count += 1
                self._requests.ask(is_last=True)
        is_due = self._requests.pass_boundary() is not None
        self._awaits_answer &= not is_due
        return is_due
