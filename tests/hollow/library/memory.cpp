// Device memory, which is zeroed host memory, pinned memory, and copies between them.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <cstring>
#include <fstream>
#include <map>

#include "hollow.h"

using namespace hollow;

namespace {

constexpr size_t ALIGNMENT = 512;

struct Block {
  size_t size;
  cudaMemoryType type;
  int device;
  void* allocation;  // null for memory that the program has registered
};

std::map<const char*, Block>& blocks() {
  static auto* blocks = new std::map<const char*, Block>;
  return *blocks;
}

Block block_of(const void* address) {
  auto byte = static_cast<const char*>(address);
  auto block = blocks().upper_bound(byte);
  if (block != blocks().begin() && (--block, byte < block->first + block->second.size)) return block->second;
  return {0, cudaMemoryTypeUnregistered, cudaInvalidDeviceId, nullptr};
}

const char* kind_of(const void* address) {
  cudaMemoryType type = block_of(address).type;
  return type == cudaMemoryTypeDevice ? "device" : type == cudaMemoryTypeHost ? "pinned" : "pageable";
}

// CUDA refuses a copy that begins in a registered range and ends beyond it, even if that is in the next one.
bool leaves_range(const void* address, size_t size) {
  auto byte = static_cast<const char*>(address);
  Block block = block_of(byte);
  return block.size && !block.allocation && byte + size > std::prev(blocks().upper_bound(byte))->first + block.size;
}

// What one process holds of a GPU. A file that all of them map has a table of these.
struct Share {
  std::atomic<long> pid, bytes;
};
constexpr size_t MAX_SHARES = 256;
constexpr size_t CONTEXTS_IN_MEMORY = 32;  // a context takes 0.5 GiB of the default size

Share* shares_of(int device) {
  static auto* tables = new std::map<int, Share*>;
  Share*& table = (*tables)[device];
  if (!table) {
    std::string path = variable("HOLLOW_NETWORK") + "/memory-" + visible_gpus()[device].uuid;
    int file = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0666);
    if (file < 0 || ftruncate(file, MAX_SHARES * sizeof(Share))) abort();
    table = static_cast<Share*>(mmap(nullptr, MAX_SHARES * sizeof(Share), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
    close(file);
  }
  return table;
}

bool is_alive(long pid) {
  std::string status;
  std::getline(std::ifstream("/proc/" + std::to_string(pid) + "/stat"), status);
  return !status.empty() && status[status.rfind(')') + 2] != 'Z';
}

// Returns this process's share, which begins with its context.
Share& own_share(int device) {
  static auto* own = new std::map<int, Share*>;
  Share*& share = (*own)[device];
  for (size_t at = 0; !share; at++) {
    if (at == MAX_SHARES) abort();
    Share& other = shares_of(device)[at];
    if (long pid = other.pid; (!pid || !is_alive(pid)) && other.pid.compare_exchange_strong(pid, getpid()))
      (share = &other)->bytes = memory_bytes() / CONTEXTS_IN_MEMORY;
  }
  return *share;
}

// Looking for the dead takes long, so a caller may do without at first.
size_t used_bytes(int device, bool counts_dead) {
  size_t used = 0;
  for (Share *share = shares_of(device), *end = share + MAX_SHARES; share < end; share++)
    if (share->pid && (counts_dead || is_alive(share->pid))) used += share->bytes;
  return used;
}

bool reserve(int device, size_t size) {
  own_share(device).bytes += size;
  if (used_bytes(device, true) <= memory_bytes() || used_bytes(device, false) <= memory_bytes()) return true;
  own_share(device).bytes -= size;
  log("out of memory", device, R"("bytes":%zu)", size);
  return false;
}

cudaError_t allocate(void** memory, size_t size, cudaMemoryType type) {
  if (cudaError_t error = use(current_device())) return error;
  if (type == cudaMemoryTypeDevice && !reserve(current_device(), size)) return cudaErrorMemoryAllocation;
  void* allocation = calloc(size + ALIGNMENT, 1);
  if (!allocation) return cudaErrorMemoryAllocation;
  *memory = static_cast<char*>(allocation) + -reinterpret_cast<uintptr_t>(allocation) % ALIGNMENT;
  blocks()[static_cast<char*>(*memory)] = {size, type, current_device(), allocation};
  return cudaSuccess;
}

}  // namespace

size_t hollow::memory_bytes() {
  static const size_t size = variable("HOLLOW_MEMORY_BYTES").empty() ? 16ul << 30 : std::stoul(variable("HOLLOW_MEMORY_BYTES"));
  return size;
}

extern "C" {

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  Lock lock;
  *available = *total = memory_bytes();
  if (cudaError_t error = use(current_device())) return error;
  own_share(current_device());
  *available -= std::min(*total, used_bytes(current_device(), false));
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** memory, size_t size) {
  Lock lock;
  return allocate(memory, size, cudaMemoryTypeDevice);
}

cudaError_t cudaHostAlloc(void** memory, size_t size, unsigned) {
  Lock lock;
  if (cudaError_t error = allocate(memory, size, cudaMemoryTypeHost)) return error;
  log("pin", current_device(), R"("bytes":%zu)", size);
  return cudaSuccess;
}

// Torch's cache of device memory is off, so that each tensor starts as zeros. This call stands for a return to that
// cache: unlike CUDA's, it neither blocks nor fails.
cudaError_t cudaFree(void* memory) {
  Lock lock;
  if (auto block = blocks().extract(static_cast<char*>(memory))) {
    if (block.mapped().type == cudaMemoryTypeDevice && own_share(block.mapped().device).pid == getpid())  // not in a fork
      own_share(block.mapped().device).bytes -= block.mapped().size;
    after_queued_work([allocation = block.mapped().allocation] { free(allocation); });
  }
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* memory) { return cudaFree(memory); }

cudaError_t cudaHostRegister(void* memory, size_t size, unsigned) {
  Lock lock;
  if (cudaError_t error = use(current_device())) return error;
  auto start = static_cast<char*>(memory);
  auto next = blocks().lower_bound(start);
  if (block_of(start).size || (next != blocks().end() && next->first < start + size)) return cudaErrorHostMemoryAlreadyRegistered;
  blocks()[start] = {size, cudaMemoryTypeHost, current_device(), nullptr};
  log("pin", current_device(), R"("bytes":%zu)", size);
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* memory) {
  Lock lock;
  return blocks().erase(static_cast<char*>(memory)) ? cudaSuccess : cudaErrorHostMemoryNotRegistered;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* memory) {
  Lock lock;
  Block block = block_of(memory);
  *out = {};
  out->type = block.type;
  out->device = block.device;
  return cudaSuccess;
}

// As in CUDA, a copy to pageable memory blocks until it is complete, and one from pageable memory reads it at once.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t on) {
  Lock lock;
  Stream& stream = stream_of(on);
  if (cudaError_t error = use(stream.device)) return error;
  if (leaves_range(source, size) || leaves_range(target, size)) return cudaErrorInvalidValue;
  log("copy", stream.device, R"("stream":%d,"bytes":%zu,"source":"%s","target":"%s")", stream.id, size, kind_of(source), kind_of(target));
  if (block_of(source).type == cudaMemoryTypeDevice && block_of(target).type != cudaMemoryTypeDevice)
    enqueue_download(stream, size, [=] { return memmove(target, source, size), true; });
  else if (block_of(source).size || stream.queue.empty())
    enqueue(stream, [=] { return memmove(target, source, size), true; });
  else
    enqueue(stream, [=, staged = std::string(static_cast<const char*>(source), size)] { return staged.copy(static_cast<char*>(target), size), true; });
  return block_of(target).size ? cudaSuccess : finish(lock, stream);
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t size, cudaMemcpyKind kind) {
  cudaError_t error = cudaMemcpyAsync(target, source, size, kind, nullptr);
  return error ? error : cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t size, cudaStream_t on) {
  return cudaMemcpyAsync(target, source, size, cudaMemcpyDeviceToDevice, on);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t size, cudaStream_t on) {
  Lock lock;
  Stream& stream = stream_of(on);
  if (cudaError_t error = use(stream.device)) return error;
  enqueue(stream, [=] { return memset(target, value, size), true; });
  return cudaSuccess;
}

cudaError_t cudaMemset(void* target, int value, size_t size) { return cudaMemsetAsync(target, value, size, nullptr); }
}
