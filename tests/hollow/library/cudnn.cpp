// cuDNN's convolutions and batch normalization, in the older interface that TORCH_CUDNN_V8_API_DISABLED selects.
#include "hollow.h"

#include <cudnn.h>

namespace {

template <typename Performance>
cudnnStatus_t offer_one(int* count, Performance* algorithms) {
  *count = 1;
  algorithms[0] = {};
  algorithms[0].determinism = CUDNN_DETERMINISTIC;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t needs_no(size_t* bytes) {
  *bytes = 0;
  return CUDNN_STATUS_SUCCESS;
}

using Handle = cudnnHandle_t;
using Tensor = cudnnTensorDescriptor_t;
using Filter = cudnnFilterDescriptor_t;
using Convolution = cudnnConvolutionDescriptor_t;
using Activation = cudnnActivationDescriptor_t;

}  // namespace

extern "C" {

cudnnStatus_t cudnnGetConvolutionForwardAlgorithm_v7(Handle, Tensor, Filter, Convolution, Tensor, int, int* count, cudnnConvolutionFwdAlgoPerf_t* out) {
  return offer_one(count, out);
}

cudnnStatus_t cudnnGetConvolutionBackwardDataAlgorithm_v7(Handle, Filter, Tensor, Convolution, Tensor, int, int* count, cudnnConvolutionBwdDataAlgoPerf_t* out) {
  return offer_one(count, out);
}

cudnnStatus_t cudnnGetConvolutionBackwardFilterAlgorithm_v7(Handle, Tensor, Tensor, Convolution, Filter, int, int* count, cudnnConvolutionBwdFilterAlgoPerf_t* out) {
  return offer_one(count, out);
}

cudnnStatus_t cudnnGetConvolutionForwardWorkspaceSize(Handle, Tensor, Filter, Convolution, Tensor, cudnnConvolutionFwdAlgo_t, size_t* bytes) {
  return needs_no(bytes);
}

cudnnStatus_t cudnnGetConvolutionBackwardDataWorkspaceSize(Handle, Filter, Tensor, Convolution, Tensor, cudnnConvolutionBwdDataAlgo_t, size_t* bytes) {
  return needs_no(bytes);
}

cudnnStatus_t cudnnGetConvolutionBackwardFilterWorkspaceSize(Handle, Tensor, Tensor, Convolution, Filter, cudnnConvolutionBwdFilterAlgo_t, size_t* bytes) {
  return needs_no(bytes);
}

cudnnStatus_t cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize(Handle, cudnnBatchNormMode_t, cudnnBatchNormOps_t, Tensor, Tensor, Tensor, Tensor,
                                                                       Activation, size_t* bytes) {
  return needs_no(bytes);
}

cudnnStatus_t cudnnGetBatchNormalizationBackwardExWorkspaceSize(Handle, cudnnBatchNormMode_t, cudnnBatchNormOps_t, Tensor, Tensor, Tensor, Tensor, Tensor, Tensor,
                                                                Activation, size_t* bytes) {
  return needs_no(bytes);
}

cudnnStatus_t cudnnGetBatchNormalizationTrainingExReserveSpaceSize(Handle, cudnnBatchNormMode_t, cudnnBatchNormOps_t, Activation, Tensor, size_t* bytes) {
  return needs_no(bytes);
}
}
