// The GPUs of a host: which ones a process sees, their properties, contexts and faults.
#include <fcntl.h>
#include <pthread.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdarg>
#include <cstring>
#include <sstream>
#include <utility>

#include "hollow.h"

namespace hollow {
namespace {

bool has_started, is_forked;

std::vector<std::string> split(const std::string& list) {
  std::vector<std::string> items;
  std::istringstream text(list);
  for (std::string item; std::getline(text, item, ',');) items.push_back(item);
  return items;
}

// CUDA takes indexes and prefixes of UUIDs, and ignores the list from the first entry that names no GPU.
std::vector<Gpu> select(const std::vector<std::string>& uuids, const char* wanted) {
  std::vector<Gpu> gpus;
  for (const auto& entry : wanted ? split(wanted) : uuids) {
    size_t index = 0;
    while (index < uuids.size() && entry != std::to_string(index) && (entry.size() < 5 || uuids[index].find(entry) != 0)) index++;
    if (index == uuids.size()) break;
    gpus.push_back({uuids[index]});
  }
  return gpus;
}

// A test injects a hang by appending a byte to this file.
long hangs_of(const Gpu& gpu) {
  struct stat file;
  return stat(fault("hang-" + gpu.uuid).c_str(), &file) ? 0 : file.st_size;
}

}  // namespace

std::string variable(const char* name) { return getenv(name) ? getenv(name) : ""; }
std::vector<std::string> uuids_of_host() { return split(variable("HOLLOW_GPUS")); }
std::string fault(const std::string& name) { return variable("HOLLOW_HOST") + "/" + name; }
bool exists(const std::string& path) { return access(path.c_str(), F_OK) == 0; }

std::vector<Gpu>& visible_gpus() {
  static auto* gpus = new std::vector<Gpu>(select(uuids_of_host(), getenv("CUDA_VISIBLE_DEVICES")));
  return *gpus;
}

int& current_device() {
  thread_local int device = 0;
  return device;
}

cudaError_t start_driver() {
  static const cudaError_t outcome = [] {
    has_started = true;
    pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
    for (const Gpu& gpu : visible_gpus())
      if (exists(fault("lost-" + gpu.uuid))) return cudaErrorUnknown;
    return visible_gpus().empty() ? cudaErrorNoDevice : cudaSuccess;
  }();
  return is_forked ? cudaErrorInitializationError : outcome;
}

cudaError_t error_of(int device) {
  if (!has_started || start_driver() || !visible_gpus()[device].has_context) return cudaSuccess;
  Gpu& gpu = visible_gpus()[device];
  if (!gpu.error && exists(fault("broken-" + gpu.uuid)))
    gpu.error = exists(fault("lost-" + gpu.uuid)) ? cudaErrorLaunchFailure : cudaErrorECCUncorrectable;
  return gpu.error;
}

bool is_held_up(int device) {
  const Gpu& gpu = visible_gpus()[device];
  return hangs_of(gpu) > gpu.hangs || exists(fault("busy-" + gpu.uuid));
}

cudaError_t use(int device) {
  if (cudaError_t error = start_driver()) return error;
  if (!std::exchange(visible_gpus()[device].has_context, true)) {
    visible_gpus()[device].hangs = hangs_of(visible_gpus()[device]);
    log("context", device);
  }
  return error_of(device);
}

void log(const char* call, int device, const char* details, ...) {
  char rest[512];
  va_list arguments;
  va_start(arguments, details);
  vsnprintf(rest, sizeof rest, details, arguments);
  va_end(arguments);
  std::string rank = variable("RANK");
  std::ostringstream line;
  line << R"({"name":")" << call << R"(","pid":)" << getpid() << R"(,"rank":)" << (rank.empty() ? "null" : rank);
  line << R"(,"gpu":")" << visible_gpus()[device].uuid << '"' << (*rest ? "," : "") << rest << "}\n";
  // Opened for each line, since a program may close descriptors that it does not know.
  int file = open((variable("HOLLOW_NETWORK") + "/calls").c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0666);
  if (file < 0) return;
  if (write(file, line.str().data(), line.str().size()) < 0) perror("hollow GPUs: writing the log");
  close(file);
}

}  // namespace hollow

using namespace hollow;

extern "C" {

cudaError_t cudaGetDeviceCount(int* count) {
  Lock lock;
  *count = start_driver() ? 0 : visible_gpus().size();
  return start_driver();
}

cudaError_t cudaGetDevice(int* device) {
  Lock lock;
  *device = current_device();
  return start_driver();
}

// Since CUDA 12, this call creates the context.
cudaError_t cudaSetDevice(int device) {
  Lock lock;
  if (cudaError_t error = start_driver()) return error;
  if (device < 0 || size_t(device) >= visible_gpus().size()) return cudaErrorInvalidDevice;
  use(current_device() = device);
  return cudaSuccess;
}

cudaError_t cudaGetLastError() {
  Lock lock;
  return error_of(current_device());
}

cudaError_t cudaPeekAtLastError() { return cudaGetLastError(); }

cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

// The figures are those of an A100, for which torch has kernels of its own and needs no cuDNN for attention.
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
  Lock lock;
  if (cudaError_t error = start_driver()) return error;
  if (size_t(device) >= visible_gpus().size()) return cudaErrorInvalidDevice;
  *out = {};
  strcpy(out->name, "Hollow GPU");
  const char* digits = visible_gpus()[device].uuid.c_str() + strlen("GPU");
  for (char& byte : out->uuid.bytes) {
    digits += *digits == '-';
    byte = std::stoi(std::string(digits, 2), nullptr, 16);
    digits += 2;
  }
  out->major = 8;
  out->totalGlobalMem = memory_bytes();
  out->multiProcessorCount = 108;
  out->warpSize = 32;
  out->maxThreadsPerBlock = out->maxThreadsDim[0] = out->maxThreadsDim[1] = 1024;
  out->maxThreadsDim[2] = 64;
  out->maxGridSize[0] = INT_MAX;
  out->maxGridSize[1] = out->maxGridSize[2] = 65535;
  out->maxThreadsPerMultiProcessor = 2048;
  out->maxBlocksPerMultiProcessor = 32;
  out->regsPerBlock = out->regsPerMultiprocessor = 65536;
  out->sharedMemPerBlock = 48 << 10;
  out->sharedMemPerBlockOptin = 163 << 10;
  out->sharedMemPerMultiprocessor = 164 << 10;
  out->l2CacheSize = 40 << 20;
  out->pciBusID = device + 1;
  out->unifiedAddressing = out->ECCEnabled = out->hostRegisterSupported = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  cudaDeviceProp known;
  if (cudaError_t error = cudaGetDeviceProperties(&known, device)) return error;
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = known.major; break;
    case cudaDevAttrMultiProcessorCount: *value = known.multiProcessorCount; break;
    case cudaDevAttrMaxGridDimX: *value = known.maxGridSize[0]; break;
    case cudaDevAttrMaxThreadsPerBlock: *value = known.maxThreadsPerBlock; break;
    case cudaDevAttrMaxSharedMemoryPerBlock: *value = known.sharedMemPerBlock; break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = known.sharedMemPerBlockOptin; break;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: *value = known.sharedMemPerMultiprocessor; break;
    default: *value = 0;
  }
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) {
  *can = 1;
  return cudaSuccess;
}

// --- the driver's interface, of which torch needs little ---

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  Lock lock;
  *flags = 0;
  *is_active = has_started && size_t(device) < visible_gpus().size() && visible_gpus()[device].has_context;
  return 0;
}

int cuCtxGetCurrent(void** context) {
  Lock lock;
  *context = has_started && !start_driver() && visible_gpus()[current_device()].has_context ? &has_started : nullptr;
  return 0;
}

int cuDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

// --- NVML, by which torch counts GPUs without starting the driver ---

int nvmlDeviceGetCount_v2(int* count) {
  *count = uuids_of_host().size();
  return 0;
}

int nvmlDeviceGetHandleByIndex_v2(int index, intptr_t* handle) {
  *handle = index + 1;
  return 0;
}

int nvmlDeviceGetUUID(intptr_t handle, char* uuid, int size) {
  snprintf(uuid, size, "%s", uuids_of_host().at(handle - 1).c_str());
  return 0;
}
}
