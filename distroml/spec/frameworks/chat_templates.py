"""Chat templates by name: ChatML, and those that the installed TRL ships.

TRL's files are read without importing it, which would take seconds and needs torch.
"""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Final

from distroml.common.text.suggestions import meant

TOKENIZER_DEFAULT: Final = "tokenizer_default"
"""axolotl's name for the template that a model comes with."""
INSTALL_TRL: Final = "pip install --upgrade trl"

_CHATML: Final = r"""{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- if message.role == 'assistant' %}
        {%- generation %}{{ message.content + '<|im_end|>' }}{% endgeneration %}
    {%- else %}
        {{- message.content + '<|im_end|>' }}
    {%- endif %}
    {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""
_AXOLOTL_NAMES: Final = {
    "deepseek_v3": "deepseekv3",
    "gemma3n": "gemma3",
    "phi_3": "phi3",
    "phi_35": "phi3_5",
    "qwen2_vl": "qwen2_5_vl",
    "qwen3_5": "qwen3_5_think",
    "qwen_25": "qwen2_5",
}


def template_named(name: str) -> str | None:
    """Return the Jinja source of a template, or None if there is none of that name."""
    if name == "chatml":
        return _CHATML
    path = trl_files().get(_AXOLOTL_NAMES.get(name, name))
    return None if path is None else path.read_text("utf-8")


def known_names(unknown: str) -> str:
    """Return a hint about the valid chat template names, for an error about the name ``unknown``."""
    if not (files := trl_files()):
        return f"Templates other than chatml come with TRL: {INSTALL_TRL}"
    advice = meant(unknown, ("chatml", *files, *_AXOLOTL_NAMES))
    return f"The known names are chatml and those in TRL's folder chat_templates{advice}"


def trl_name_of(source: str) -> str | None:
    """Return the name of TRL's chat template with this source, or None. A final newline is ignored."""
    wanted = source.removesuffix("\n")
    for name, path in trl_files().items():
        if path.read_text("utf-8").removesuffix("\n") == wanted:
            return name
    return None


def training_name(name: str) -> str | None:
    """Return the name of TRL's variant of a chat template that marks assistant responses, or None."""
    variant = f"{name}_training"
    return variant if variant in trl_files() else None


def trl_files() -> dict[str, Path]:
    """Return the paths of TRL's chat templates by name; empty if TRL is missing or too old."""
    package = importlib.util.find_spec("trl")
    if package is None or package.origin is None:
        return {}
    paths = Path(package.origin).parent.glob("chat_templates/*.jinja")
    return {path.stem: path for path in sorted(paths)}
