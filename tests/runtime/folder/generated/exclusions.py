from __future__ import annotations
from typing import NamedTuple
class Restored(NamedTuple):
    recipe: object
    same: list
    signals: list
    is_moved: bool
def exclusion_of(kind, restored):
    return ""
