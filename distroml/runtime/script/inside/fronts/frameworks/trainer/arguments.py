"""Detection of sharding in ``TrainingArguments``, whose constructor initializes the process group.

A script may create them before it imports the Trainer.
"""

from __future__ import annotations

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
        controller.observe_sharding(library)
    call()
