"""Detection of sharding in ``TrainingArguments``, whose constructor initializes the process group.

A script may create them before it imports the Trainer.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared import sharding
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call, install_hooks
from distroml.runtime.script.inside.probing import Need

POST_INIT = Need("transformers.training_args:TrainingArguments.__post_init__")


def install(package: str) -> None:
    if not POST_INIT.missing():
        install_hooks({POST_INIT: _post_init})


def _post_init(call: Call) -> None:
    if library := sharding.library_in(vars(call.instance)):
        can_go_back = library == "FSDP" and not _asks_for_fsdp1(call.instance)
        controller.observe_sharding(library, can_go_back=can_go_back)
    call()


def _asks_for_fsdp1(arguments: Any) -> bool:
    """Return whether the arguments name that version, which then keeps torch's own groups. The model shows it for sure."""
    config = getattr(arguments, "fsdp_config", None)
    with suppress(OSError, ValueError):  # the Trainer reports that
        if isinstance(config, str):
            config = json.loads(config if config.startswith("{") else Path(config).read_bytes())
    version = config.get("version") if isinstance(config, dict) else None
    return str(version or os.environ.get("FSDP_VERSION")) == "1"
