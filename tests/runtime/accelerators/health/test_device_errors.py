"""Which errors are a GPU's or the network's. The texts are those of CUDA, NCCL, Gloo and torch."""

from __future__ import annotations

import pytest

from distroml.runtime.accelerators.health.device_errors import device_error_in, network_error_in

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
        "pynvml.NVMLError_GpuIsLost: GPU is lost",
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


@pytest.mark.parametrize(
    "error",
    [
        "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.hpp:268, remote process exited or there was a network error",
        "NCCL error in: ProcessGroupNCCL.cpp:1275, internal error, NCCL version 2.14.3",
        "RuntimeError: NCCL communicator was aborted on rank 1.",
        "[Rank 7] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=199, OpType=BROADCAST)",
        "ProcessGroupNCCL's watchdog got stuck for 480 seconds without making progress",
        "[PG ID 0 Rank 6] Terminating the process after attempting to dump debug info, due to ProcessGroupNCCL",
        "NET/IB : Got completion from peer 10.0.0.2<39138> with error 12, opcode 0, len 0, vendor err 129",
        "torch.distributed.DistNetworkError: Failed to recv, got 0 bytes. Connection was likely closed.",
        "torch.distributed.DistStoreError: Timed out after 901 seconds waiting for clients. 1/2 clients joined.",
        "RuntimeError: [../third_party/gloo/gloo/transport/tcp/pair.cc:598] Connection closed by peer [10.0.0.2]:28048",
        "RuntimeError: Gloo connectFullMesh failed with [pair.cc:144] no error",
        "RuntimeError: Timed out waiting 1800000ms for recv operation to complete",
        "RuntimeError: [Rank 0]: Ranks 1 failed to pass monitoredBarrier in 2000 ms",
        "OSError: [Errno 113] No route to host",
    ],
)
def test_errors_of_the_network(error: str) -> None:
    assert network_error_in(error) == error


@pytest.mark.parametrize(
    "error",
    [
        "DistBackendError: NCCL error in: NCCLUtils.hpp:275, invalid usage\nDuplicate GPU detected : rank 1 and rank 0",
        "DistBackendError: NCCL error: unhandled cuda error\nLast error:\nCuda failure 2 'out of memory'",
        "watchdog thread terminated with exception: CUDA error: an illegal memory access was encountered",
        "watchdog thread terminated with exception: CUDA error: device-side assert triggered",
        "DistNetworkError: The server socket has failed to listen on any local network address. name: EADDRINUSE",
        "[enforce fail at ../third_party/gloo/gloo/transport/tcp/pair.cc:446] op.preamble.length <= op.nbytes",
        "AssertionError: no NCCL error is expected here",
        "ConnectionRefusedError: [Errno 111] Connection refused",
        "BrokenPipeError: [Errno 32] Broken pipe",
    ],
)
def test_a_programs_mistakes_are_not_blamed_on_the_network(error: str) -> None:
    assert network_error_in(error) is None
