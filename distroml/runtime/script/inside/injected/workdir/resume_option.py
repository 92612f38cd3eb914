"""The ``--on-restart`` that would have resumed a script, as far as its argparse parsers show it."""

from __future__ import annotations

from ..hooks.table import SET_ASIDE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ..hooks.imports import Imports
    from ..hooks.wrappers import Call

MAX_PARSERS = 8
_NAMES = (
    r"(auto_?)?resume(_training)?",
    r"(resume|restore|continue)(_from)?(_(checkpoint|ckpt|model))?(_(path|file|dir))?",
    r"load_(checkpoint|ckpt)(_path)?|ckpt_path",
)
"""Patterns for the names of options that resume, the most certain first."""


class ResumeOption:
    """A record of the parsers that a script has used."""

    def __init__(self, imports: Imports) -> None:
        self._parsers: list[Any] = []
        imports.after(
            "argparse",
            lambda module: SET_ASIDE.observe(
                module.ArgumentParser, "parse_known_args", self._parses
            ),
        )

    def advice(self, save: str) -> str:
        """Return a sentence on how to resume from ``save``, or from a later one of its series, after a restart."""
        import os
        import re
        import shlex

        parent, name = os.path.split(save)
        pattern = shlex.quote(os.path.join(parent, re.sub(r"(?<![.]h)\d+(\.\d+)?", "*", name)))
        pattern = pattern[1:-1] if re.fullmatch(r"'[\w*/.=-]+'", pattern) else pattern
        for wanted in _NAMES:
            for action in (action for parser in self._parsers for action in parser._actions):
                for option in action.option_strings:
                    is_named = re.fullmatch(wanted, option.lstrip("-").replace("-", "_").lower())
                    is_flag = action.nargs == 0 and action.const is not False
                    takes_path = action.nargs in (None, "?") and action.type not in (int, bool)
                    if is_named and (is_flag or (takes_path and not action.choices)):
                        words = shlex.quote(option if is_flag else f"{option} {pattern}")
                        return f"The script has the option {option}: add --on-restart={words} to resume after a restart."
        words = shlex.quote(f"--resume {pattern}")
        return (
            f"To resume after a restart, pass the script's own option for that, as in --on-restart={words}. "
            "That is only an example: no such option was found in the script."
        )

    def _parses(self, call: Call) -> None:
        parser = call.argument(0)
        if len(self._parsers) < MAX_PARSERS and all(parser is not known for known in self._parsers):
            self._parsers.append(parser)
