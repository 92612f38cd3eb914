// Calls whose arguments do not matter. This file includes no header, whose declarations would conflict with these.
extern "C" {

#define SUCCEEDS(name) int name() { return 0; }
SUCCEEDS(__cudaGetKernel)
SUCCEEDS(cudaFuncSetAttribute) SUCCEEDS(cudaDeviceEnablePeerAccess) SUCCEEDS(cudaStreamDestroy)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)
SUCCEEDS(cuInit) SUCCEEDS(cuCtxSetCurrent) SUCCEEDS(cuDevicePrimaryCtxRetain) SUCCEEDS(cuModuleLoadData) SUCCEEDS(cuModuleGetFunction)
SUCCEEDS(nvmlInit) SUCCEEDS(nvmlInit_v2)
SUCCEEDS(cublasDestroy_v2) SUCCEEDS(cublasSetWorkspace_v2) SUCCEEDS(cublasSetSmCountTarget)
SUCCEEDS(cublasGetMathMode) SUCCEEDS(cublasSetMathMode) SUCCEEDS(cublasGetPointerMode_v2) SUCCEEDS(cublasSetPointerMode_v2)
SUCCEEDS(cublasSgemmEx) SUCCEEDS(cublasSgemmStridedBatched) SUCCEEDS(cublasGemmStridedBatchedEx) SUCCEEDS(cublasLtMatmul)
SUCCEEDS(cublasDgemm_v2) SUCCEEDS(cublasDgemmStridedBatched)
SUCCEEDS(cublasSgemv_v2) SUCCEEDS(cublasDgemv_v2) SUCCEEDS(cublasSdot_v2) SUCCEEDS(cublasDdot_v2) SUCCEEDS(cublasDotEx)
SUCCEEDS(cudnnCreate) SUCCEEDS(cudnnSetStream) SUCCEEDS(cudnnConvolutionForward) SUCCEEDS(cudnnConvolutionBackwardData)
SUCCEEDS(cudnnConvolutionBackwardFilter) SUCCEEDS(cudnnBatchNormalizationForwardTrainingEx)
SUCCEEDS(cudnnBatchNormalizationForwardInference) SUCCEEDS(cudnnBatchNormalizationBackwardEx)
SUCCEEDS(ncclCommRegister) SUCCEEDS(ncclCommDeregister) SUCCEEDS(ncclRedOpDestroy)

// Torch requires these of NVML.
#define IS_NOT_SUPPORTED(name) int name() { return 3; }
IS_NOT_SUPPORTED(nvmlDeviceGetHandleByPciBusId_v2) IS_NOT_SUPPORTED(nvmlDeviceGetComputeRunningProcesses)
IS_NOT_SUPPORTED(nvmlDeviceGetNvLinkRemoteDeviceType) IS_NOT_SUPPORTED(nvmlDeviceGetNvLinkRemotePciInfo_v2)
IS_NOT_SUPPORTED(nvmlSystemGetCudaDriverVersion_v2)

// The real NCCL would crash on a hollow communicator.
#define IS_INVALID(name) int name() { return 5; }
IS_INVALID(ncclCommInitAll) IS_INVALID(ncclCommInitRankScalable) IS_INVALID(ncclCommShrink) IS_INVALID(ncclCommGrow)
IS_INVALID(ncclCommRevoke) IS_INVALID(ncclCommSuspend) IS_INVALID(ncclCommResume) IS_INVALID(ncclCommMemStats)
IS_INVALID(ncclCommGetUniqueId) IS_INVALID(ncclCommWindowRegister) IS_INVALID(ncclRedOpCreatePreMulSum)

int cudaStreamGetCaptureInfo(void*, int* status) { return *status = 0; }
int cudaStreamGetCaptureInfo_v2(void*, int* status) { return *status = 0; }
}
