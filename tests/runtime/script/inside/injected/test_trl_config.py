"""The log names the keys of a configuration that a script of TRL would skip in silence."""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from types import SimpleNamespace

import pytest

from distroml.runtime.script.inside.injected.launchers import watch_trl

pytestmark = [pytest.mark.frameworks, pytest.mark.slow]


@pytest.mark.parametrize(("main", "is_logged"), [("trl.scripts.dpo", True), ("own", False)])
def test_skipped_keys_are_logged(main, is_logged, tmp_path, monkeypatch, capsys) -> None:
    from trl.scripts.utils import ScriptArguments, TrlParser

    class Parser(TrlParser):
        """Takes the hook, so that other tests keep TRL's own class."""

    watch_trl(SimpleNamespace(TrlParser=Parser))
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", ModuleSpec(main, None))
    monkeypatch.setenv("RANK", "0")
    (config := tmp_path / "dpo.yaml").write_text("dataset_name: d\nnum_processes: 4\nbeat: 1")

    (arguments,) = Parser(ScriptArguments).parse_args_and_config(
        ["--config", str(config)], fail_with_unknown_args=False
    )

    assert arguments.dataset_name == "d"
    assert ("no effect: num_processes, beat." in capsys.readouterr().err) == is_logged
