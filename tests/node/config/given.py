"""Settings as tests give them."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig, load


def config(*argv: str, **environ: str) -> NodeConfig:
    return load(argv, environ)


def refusal(*argv: str, **environ: str) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        load(argv, environ)
    assert "\n" not in caught.value.detail
    return caught.value


def toml(directory: Path, text: str) -> str:
    path = directory / "node.toml"
    path.write_text(text)
    return str(path)
