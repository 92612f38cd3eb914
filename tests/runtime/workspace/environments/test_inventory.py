"""What a node reports that it has."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import pytest

from distroml.runtime.workspace.environments.inventory import REFRESH_S, InventoryCache, count_gpus
from tests.builders import Log, node, submit


def test_inventory_lists_secrets_by_project_and_refreshes_only_on_demand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTROML_SECRET_KEY", "hush")
    (tmp_path / "projects/vision").mkdir(parents=True)
    (tmp_path / "projects/vision/hf-token").write_text("hush")
    log, now = Log(), [0.0]
    log.ok(node("a"))
    cache = InventoryCache({}, tmp_path, lambda: log.state, monotonic=lambda: now[0])
    has = cache.current()
    assert has.secrets == {"default": ("KEY",), "vision": ("hf-token",)}
    assert not has.lacks_secret("vision", "HF_TOKEN")
    assert has.lacks_secret("default", "HF_TOKEN")
    assert b"hush" not in msgspec.json.encode(has)
    now[0] += REFRESH_S
    assert cache.current() is has
    log.ok(submit())
    assert cache.current().lacks_secret("default", "LATE")
    (tmp_path / "LATE").write_text("hush")
    now[0] += REFRESH_S
    assert not cache.current().lacks_secret("default", "LATE")


def test_an_idle_node_notices_a_new_package_and_does_not_import_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("site.getsitepackages", lambda: [str(tmp_path)])
    os.utime(tmp_path, (0, 0))
    log, now = Log(), [0.0]
    cache = InventoryCache({}, tmp_path, lambda: log.state, monotonic=lambda: now[0])
    assert not cache.current().packages["optax"]
    (tmp_path / "optax.py").write_text("raise SystemExit")
    now[0] += REFRESH_S
    assert cache.current().packages["optax"]


@pytest.mark.parametrize(
    ("files", "environ", "gpus"),
    [
        ((), {}, 0),
        (("nvidiactl", "nvidia0", "nvidia3"), {}, 2),
        (("nvidia0",), {"CUDA_VISIBLE_DEVICES": ""}, 0),
        (("kfd",), {}, None),
    ],
)
def test_gpus_are_counted_by_the_files_of_their_driver(
    tmp_path: Path, files: tuple[str, ...], environ: dict[str, str], gpus: int | None
) -> None:
    (tmp_path / "dev").mkdir()
    for name in files:
        (tmp_path / "dev" / name).touch()
    assert count_gpus(tmp_path, environ | {"PATH": ""}) == gpus
