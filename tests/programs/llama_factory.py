"""Installs LLaMA-Factory for the first test that runs it.

It needs older releases of Hugging Face's libraries, so these go into a folder of their own, which only its processes have on
their path. Torch and all else come from the environment of the tests.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

PACKAGES = Path(sys.prefix) / "llamafactory" / "site-packages"
INSTALL_TIMEOUT_S = 600
REQUIREMENTS = """
    llamafactory==0.9.5 transformers==5.6.0 trl==0.24.0 peft==0.18.1 accelerate==1.11.0
    antlr4-python3-runtime==4.9.3 httpcore==1.0.9 httpx==0.28.1 huggingface_hub==1.33.0
    kernels==0.12.3 omegaconf==2.3.0 tokenizers==0.22.2 torchaudio==2.11.1"""
"""Only what training imports. Their own requirements would bring a web interface, and perhaps another torch."""
VARIABLES = (("PYTHONPATH", str(PACKAGES)), ("DISABLE_VERSION_CHECK", "1"))
"""LLaMA-Factory asks for ``datasets`` 4.0 at most, which fails on Python 3.14, so it gets the newer one of the tests."""


def install() -> None:
    """Fill ``PACKAGES``, unless it has these requirements already."""
    stamp = PACKAGES / ".installed"
    if stamp.exists() and stamp.read_text() == REQUIREMENTS:
        return
    shutil.rmtree(PACKAGES, ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    options = ["--no-deps", "--no-compile", f"--target={PACKAGES}"]
    subprocess.run([*pip, *options, *REQUIREMENTS.split()], check=True, timeout=INSTALL_TIMEOUT_S)
    # These optional extensions are built for CUDA, and fail to load beside a torch for CPUs.
    for extension in PACKAGES.glob("torchaudio/lib/*.so"):
        extension.unlink()
    stamp.write_text(REQUIREMENTS)
