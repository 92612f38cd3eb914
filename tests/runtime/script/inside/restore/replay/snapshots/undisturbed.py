"""Stands in for a rank's ``Member`` in tests that have no other thread."""

from contextlib import nullcontext
from typing import NoReturn


class Restarted(Exception):
    pass


class Undisturbed:
    steady = nullcontext

    def restart(self, reason: str) -> NoReturn:
        raise Restarted(reason)
