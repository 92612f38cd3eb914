"""Which errors make a GPU suspect. The texts are those of CUDA, its libraries and torch."""

from __future__ import annotations

import pytest

from distroml.runtime.accelerators.health.device_errors import device_error_in

ADVICE = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect."
    "\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1"
    "\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."
)


@pytest.mark.parametrize(
    "error",
    [
        "torch.AcceleratorError: CUDA error: uncorrectable ECC error encountered",
        "RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution",
        "RuntimeError: CUDA error: unspecified launch failure",
        "RuntimeError: CUDA error: unknown error",
        "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm( handle, opa)`",
        "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
        "DistBackendError: NCCL error in: NCCLUtils.hpp:275, unhandled cuda error",
        "RuntimeError: No CUDA GPUs are available",
    ],
)
def test_errors_that_a_gpu_may_cause(error: str) -> None:
    assert device_error_in(error + ADVICE) == error


@pytest.mark.parametrize(
    "error",
    [
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "RuntimeError: CUDA error: out of memory",
        "NCCL error: unhandled cuda error\nLast error:\nCuda failure 2 'out of memory'",
        "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "RuntimeError: CUDA error: device-side assert triggered",
        "RuntimeError: CUDA error: an illegal memory access was encountered",
        "RuntimeError: CUDA error: invalid device ordinal",
        "RuntimeError: CUDA error: no kernel image is available for execution on the device",
        "DistBackendError: NCCL error: remote process exited or there was a network error",
        "ValueError: no such column",
    ],
)
def test_unrelated_errors_are_not_blamed_on_the_gpu(error: str) -> None:
    assert device_error_in(error + ADVICE) is None
