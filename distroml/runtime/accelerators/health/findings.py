"""Pure classification of driver samples and Xid errors as GPU faults."""

from __future__ import annotations

from typing import Final, NamedTuple

from distroml.model.commands.gpu_health import Finding
from distroml.model.nodes.gpus import GpuSample

PROGRAMS_XIDS: Final = frozenset({13, 31, 43, 45, 68, 109, 137})
"""The Xid errors that applications cause.

These are the ones that NVIDIA's Kubernetes device plugin skips, plus illegal NVLink peer access.
"""
CORRECTED_XIDS: Final = frozenset({121})
"""The Xid errors that hardware corrects transparently, on the link between a Grace CPU and its GPU."""
HARDWARE_XIDS: Final = frozenset({48, 63, 64, 74, 92, 94, 95, 119, 120, 140})
"""The Xid errors that only hardware causes: memory, NVLink and firmware faults."""
FELL_OFF_THE_BUS: Final = 79


class Fault(NamedTuple):
    """A reason to quarantine a GPU, or to probe it."""

    finding: Finding
    reason: str


def of_sample(sample: GpuSample, ecc_errors_before: int | None) -> Fault | None:
    """Return the fault that a GPU sample shows, or None.

    Only ECC errors beyond ``ecc_errors_before`` count, because the driver's counter is not reset when an operator
    returns a GPU to service.
    """
    if sample.lost:
        return Fault(Finding.LOST, "the driver has lost it")
    if sample.recovery_action:
        return Fault(Finding.FAULTY, f"the driver asks for: {sample.recovery_action}")
    if sample.ecc_errors is None or ecc_errors_before is None:
        return None
    if (new := sample.ecc_errors - ecc_errors_before) <= 0:
        return None
    return Fault(Finding.FAULTY, f"{new} new uncorrectable ECC error{'s'[: new != 1]}")


def of_xid(number: int) -> Fault | None:
    """Return the fault that an Xid error indicates, or None for application and corrected errors.

    An error that is not known to come from hardware only makes the GPU suspect, so a probe decides.
    """
    if number in PROGRAMS_XIDS or number in CORRECTED_XIDS:
        return None
    reason = f"the driver reported Xid {number}"
    if number == FELL_OFF_THE_BUS:
        return Fault(Finding.LOST, reason)
    return Fault(Finding.FAULTY if number in HARDWARE_XIDS else Finding.SUSPECT, reason)
