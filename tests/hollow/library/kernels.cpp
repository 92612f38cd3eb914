// Kernels, which compute nothing. The exception is cuBLAS's small matrix product, by which nodes probe their GPUs.
#include "hollow.h"

#include <cublasLt.h>
#include <dlfcn.h>

using namespace hollow;

namespace {

constexpr long MAX_MULTIPLICATIONS = 1 << 24;
thread_local cudaStream_t stream_of_cublas, stream_of_next_kernel;

template <typename Number>
struct Matrix {
  Number* elements;
  int stride;
  cublasOperation_t transposes = CUBLAS_OP_N;
  Number& at(long row, long column) const { return elements[transposes ? column + row * stride : row + column * stride]; }
};

template <typename Number>
cublasStatus_t multiply(int rows, int columns, int terms, float alpha, Matrix<const Number> left, Matrix<const Number> right, float beta, Matrix<Number> product) {
  Lock lock;
  Stream& stream = stream_of(stream_of_cublas);
  if (use(stream.device)) return CUBLAS_STATUS_EXECUTION_FAILED;
  if (long(rows) * columns * terms <= MAX_MULTIPLICATIONS)
    enqueue(stream, [=] {
      for (int column = 0; column < columns; column++)
        for (int row = 0; row < rows; row++) {
          float sum = 0;
          for (int term = 0; term < terms; term++) sum += float(left.at(row, term)) * float(right.at(term, column));
          product.at(row, column) = alpha * sum + (beta ? beta * float(product.at(row, column)) : 0);
        }
      return true;
    });
  return CUBLAS_STATUS_SUCCESS;
}

// A kernel does nothing, but takes a place in its stream.
cudaError_t launch(cudaStream_t on) {
  Lock lock;
  Stream& stream = stream_of(on);
  if (cudaError_t error = use(stream.device)) return error;
  enqueue(stream, [] { return true; });
  return cudaSuccess;
}

int unsupported() { return cudaErrorNotSupported; }

}  // namespace

extern "C" {

// The code that nvcc makes of `kernel<<<...>>>` passes the stream through these two.
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t on) {
  stream_of_next_kernel = on;
  return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* on) {
  *on = stream_of_next_kernel;
  return cudaSuccess;
}

cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t on) { return launch(on); }
cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3, dim3, void**, size_t, cudaStream_t on) { return launch(on); }
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void*, void**) { return launch(config->stream); }
int cuLaunchKernel(void*, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, cudaStream_t on, void**, void**) { return launch(on); }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* out, const void*) {
  *out = {};
  out->maxThreadsPerBlock = 1024;
  out->ptxVersion = out->binaryVersion = 80;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) {
  *blocks = 2;
  return cudaSuccess;
}

// Torch looks up many of the driver's functions that it never calls.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long, cudaDriverEntryPointQueryResult* status) {
  void* own = dlsym(dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD), name);
  *function = own ? own : reinterpret_cast<void*>(unsupported);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

cublasStatus_t cublasCreate_v2(cublasHandle_t* handle) {
  *handle = reinterpret_cast<cublasHandle_t>(new char);
  Lock lock;
  return use(current_device()) ? CUBLAS_STATUS_NOT_INITIALIZED : CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasSetStream_v2(cublasHandle_t, cudaStream_t stream) {
  stream_of_cublas = stream;
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasSgemm_v2(cublasHandle_t, cublasOperation_t of_left, cublasOperation_t of_right, int rows, int columns, int terms, const float* alpha,
                              const float* left, int left_stride, const float* right, int right_stride, const float* beta, float* product, int stride) {
  return multiply<float>(rows, columns, terms, *alpha, {left, left_stride, of_left}, {right, right_stride, of_right}, *beta, {product, stride});
}

cublasStatus_t cublasGemmEx(cublasHandle_t, cublasOperation_t of_left, cublasOperation_t of_right, int rows, int columns, int terms, const void* alpha,
                            const void* left, cudaDataType left_type, int left_stride, const void* right, cudaDataType, int right_stride,
                            const void* beta, void* product, cudaDataType type, int stride, cublasComputeType_t precision, cublasGemmAlgo_t) {
  if (left_type != CUDA_R_16F || type != CUDA_R_16F || precision != CUBLAS_COMPUTE_32F) return CUBLAS_STATUS_SUCCESS;
  using Half = _Float16;
  return multiply<Half>(rows, columns, terms, *static_cast<const float*>(alpha), {static_cast<const Half*>(left), left_stride, of_left},
                        {static_cast<const Half*>(right), right_stride, of_right}, *static_cast<const float*>(beta), {static_cast<Half*>(product), stride});
}

cublasStatus_t cublasLtMatmulAlgoGetHeuristic(cublasLtHandle_t, cublasLtMatmulDesc_t, cublasLtMatrixLayout_t, cublasLtMatrixLayout_t, cublasLtMatrixLayout_t,
                                              cublasLtMatrixLayout_t, cublasLtMatmulPreference_t, int, cublasLtMatmulHeuristicResult_t results[], int* count) {
  results[0] = {};
  *count = 1;
  return CUBLAS_STATUS_SUCCESS;
}
}
