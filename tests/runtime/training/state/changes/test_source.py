"""The source of a function is found while other code of the process parses too."""

from __future__ import annotations

import ast

import pytest

from distroml.runtime.training.state.changes import source


def test_a_parse_that_another_one_has_disturbed_is_repeated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def disturbed(text: str) -> ast.Module:
        monkeypatch.undo()
        raise SystemError("AST constructor recursion depth mismatch (before=54, after=44)")

    source._definitions.cache_clear()
    monkeypatch.setattr(ast, "parse", disturbed)
    assert source.definition_of(disturbed).name == "disturbed"
