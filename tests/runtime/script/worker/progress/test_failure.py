"""What a script's exit code and last output say about the root of its failure."""

from pathlib import Path

import pytest

from distroml.runtime.accelerators.health.device_errors import device_error_in, network_error_in
from distroml.runtime.script.worker.progress.failure import NativeText, end_of

NCCL = "NCCL error: remote process exited or there was a network error"
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
FRAMES = "".join(f"frame #{number}: c10::Error::Error + 0x96\n" for number in range(30))
CHATTER = "a line of training\n" * 30
DURING = "\nDuring handling of the above exception, another exception occurred:\n\n"


def raised(error):
    return f'Traceback (most recent call last):\n  File "a.py", line 1, in <module>\n    f()\n{error}\n'


def aborted(error):
    return (
        f"terminate called after throwing an instance of 'c10::Error'\n  what():  {error}\n{FRAMES}"
    )


def ended(exit_code, output, native=None):
    return end_of(exit_code, 0.0, Path("/nonexistent"), output, native)


def is_infrastructure(end):
    text = f"{end.error}\n{end.traceback}"
    return bool(device_error_in(text) or network_error_in(text))


@pytest.mark.parametrize(
    ("exit_code", "output", "expected"),
    [
        (1, raised(ECC) + CHATTER, True),
        (1, raised(ECC) + DURING + raised("ValueError: the cleanup failed"), True),
        (1, raised(ECC) + "Exception ignored in: <function f>\n" + raised("KeyError: 1"), True),
        (2, f"{CHATTER}training failed: {NCCL}\nbye\n", True),
        (1, f"{raised('KeyError: handled')}{CHATTER}training failed: {ECC}\n", True),
        (-6, aborted(NCCL), True),
        (134, raised("KeyError: handled") + aborted(NCCL), True),
        (1, raised("ValueError: a typo") + f"[W socket.cpp] {NCCL}\n", False),
        (1, raised("NCCL error: unhandled cuda error") + "Cuda failure 2 'out of memory'\n", False),
        (1, raised("torch.OutOfMemoryError: CUDA out of memory") + DURING + raised(NCCL), False),
        (2, f"retrying after {NCCL}\n{CHATTER}", False),
        (78, NCCL, False),
        (-6, aborted("watchdog thread terminated: CUDA error: an illegal memory access"), False),
        (
            -6,
            raised("ValueError: a typo") + "terminate called without an active exception\n",
            False,
        ),
    ],
    ids=lambda value: "" if isinstance(value, str) else None,
)
def test_errors_of_devices_and_networks_are_found_however_they_are_printed(
    exit_code, output, expected
):
    assert is_infrastructure(ended(exit_code, output)) is expected


@pytest.mark.parametrize(
    ("native", "expected"),
    [
        (NativeText(last_message=f"\n what():  {NCCL}\n{FRAMES}"), True),
        (
            NativeText(last_message="[F ProcessGroupNCCL.cpp:1] its watchdog got stuck for 9 s"),
            True,
        ),
        (NativeText(of_all_ranks=aborted(NCCL)), True),
        (NativeText(last_message="  what():  std::bad_alloc", of_all_ranks=aborted(NCCL)), False),
        (NativeText(of_all_ranks=raised(NCCL)), False),
    ],
)
def test_an_abort_under_the_launcher_is_judged_by_the_ranks_native_output(native, expected):
    assert is_infrastructure(ended(-6, CHATTER, native)) is expected


def test_only_a_submitted_job_gets_advice_about_submitting():
    error = "ModuleNotFoundError: No module named 'einops'"
    assert "--environment" in ended(1, raised(error)).error
    assert ended(1, raised(error), NativeText()).error == error
