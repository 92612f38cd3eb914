"""``python -m distroml.runtime.worker.gpu_probe UUID LIMIT_S``: tests the only GPU that this process sees.

It prints one line for each stage that it reaches; ``accelerators.health.probing`` reads them. Only what happens once the device is
touched can count against it.
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

from distroml.runtime.accelerators.health.device_errors import device_error_in
from distroml.runtime.accelerators.health.probing import Stage

BLOCK_BYTES: Final = 8 << 20
MAX_BLOCKS: Final = 32
PATTERNS: Final = (0, -1, 0x55555555, ~0x55555555)
"""Test patterns that set and clear every bit, next to both equal and different neighbors."""
SIDE: Final = 256
_DRIVER_IS_DOWN: Final = ("initialization failed", "GPUs are available", "CUDA unknown error")
"""Error messages that do not implicate a particular GPU.

They occur after a driver update, without ``nvidia_uvm``, or when a container has lost its devices.
"""


class WrongAnswer(Exception):
    """The device returned a wrong result from a computation or from its memory."""


def main() -> None:
    """Probe the GPU named on the command line, print the result, and exit."""
    uuid, limit_s = sys.argv[1:]
    signal.alarm(int(limit_s))  # its agent may die before it
    _say(*_probe(uuid))
    os._exit(0)  # a broken driver may never finish its cleanup


def _probe(uuid: str) -> tuple[Stage, str]:
    import torch  # after the alarm is set: it may be on a file system that hangs

    kind = torch.accelerator.current_accelerator()
    if kind is None:
        return Stage.UNABLE, f"torch {torch.__version__} has no support for GPUs"
    torch.set_num_threads(1)
    _say(Stage.BEGUN, "")
    try:
        if (count := torch.accelerator.device_count()) != 1:
            return Stage.UNABLE, f"torch sees {count} GPUs instead of this one"
        device = torch.device(kind.type, 0)
        seen = torch.get_device_module(device).get_device_properties(device).uuid
        if uuid.startswith("GPU-") and uuid != f"GPU-{seen}":  # a MIG instance may show its GPU's
            return Stage.UNABLE, f"torch sees GPU-{seen} instead of this one"
        check_arithmetic(str(device))
        check_memory(str(device))
    except WrongAnswer as error:
        return Stage.FAILED, str(error)
    except Exception as error:
        return of_error(error)
    return Stage.PASSED, ""


def of_error(error: Exception) -> tuple[Stage, str]:
    """Classify a torch error as ``FAILED`` if the GPU is at fault or else ``UNABLE``, and return its message too."""
    text = f"{type(error).__name__}: {error}"
    line = device_error_in(text)
    if line is None or any(words in line for words in _DRIVER_IS_DOWN):
        return Stage.UNABLE, text
    return Stage.FAILED, line


def check_arithmetic(device: str) -> None:
    """Multiply matrices of -1, 0 and 1, whose sums are exact in any order and in each format.

    Raises:
        WrongAnswer: a product differs from the host's.
    """
    import torch

    generator = torch.Generator().manual_seed(0)
    left, right = torch.randint(-1, 2, (2, SIDE, SIDE), generator=generator).float()
    known = left @ right
    for kind in (torch.float32, torch.float16):  # the second runs on the tensor cores
        product = left.to(device, kind) @ right.to(device, kind)
        if wrong := int((product.cpu().float() != known).sum()):
            raise WrongAnswer(f"{wrong} elements of a known product in {kind} are wrong")


def check_memory(device: str) -> None:
    """Write patterns and addresses to all blocks, and only then read them back.

    Raises:
        WrongAnswer: a word has changed.
    """
    import torch

    words = BLOCK_BYTES // 4
    addresses = torch.arange(words, dtype=torch.int32).to(device)
    blocks = [torch.empty_like(addresses) for _ in range(MAX_BLOCKS)]
    for pattern in PATTERNS:
        for number, block in enumerate(blocks):
            torch.bitwise_xor(addresses, pattern ^ (number * words), out=block)
        for number, block in enumerate(blocks):
            block.bitwise_xor_(pattern ^ (number * words))
            if wrong := int(torch.count_nonzero(block != addresses)):
                raise WrongAnswer(f"{wrong} words of its memory did not keep a pattern")


def _say(stage: Stage, text: str) -> None:
    print(f"\n{stage}", *text.split(), flush=True)


if __name__ == "__main__":
    main()
