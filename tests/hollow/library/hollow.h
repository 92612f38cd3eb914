// What the parts of the hollow library share. See ../__init__.py for what the library is.
#pragma once

#include <cuda_runtime_api.h>

// The headers of NCCL and cuBLAS include those of the short floating-point types, which need more than pip installs.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
struct __half;
struct __nv_bfloat16;

#include <deque>
#include <functional>
#include <mutex>
#include <string>
#include <vector>

namespace hollow {

// Each call holds this lock, except while it waits. Everything below needs it.
struct Lock : std::unique_lock<std::mutex> {
  Lock();
  // Releases the lock until `is_over` returns true.
  void wait(const std::function<bool()>& is_over);
};

// --- gpus.cpp: the host's GPUs, their faults, and the log ---

struct Gpu {
  std::string uuid;
  bool has_context = false;
  cudaError_t error = cudaSuccess;  // stays for the life of the process
  long hangs = 0;                   // how many had been injected when its context was created
};

std::string variable(const char* name);
std::vector<std::string> uuids_of_host();
std::vector<Gpu>& visible_gpus();
int& current_device();
// Starts the driver, as the first call of a process does, and returns why that fails.
cudaError_t start_driver();
// Creates the device's context if it has none, and returns its error.
cudaError_t use(int device);
cudaError_t error_of(int device);
// Returns whether the device leaves its queued work waiting, without an error: it hangs, or is in a long kernel.
bool is_held_up(int device);
// The path of a file by which a test injects a fault into this host.
std::string fault(const std::string& name);
bool exists(const std::string& path);
// Appends a call to the log. `details` is a format for further members of its JSON object.
void log(const char* call, int device, const char* details = "", ...) __attribute__((format(printf, 3, 4)));

// --- memory.cpp ---

// The size of each GPU's memory, which all processes that use it share.
size_t memory_bytes();

// --- streams.cpp: the order of work on a GPU ---

// Does as much as it can without blocking, and returns whether it has finished.
using Work = std::function<bool()>;

struct Stream {
  int device, id;  // a device's default stream has the id 0
  std::deque<std::pair<long, Work>> queue;
  size_t download_bytes = 0;  // the size of the copies to the host in the queue
};

Stream& stream_of(cudaStream_t handle);
// As in CUDA, it blocks while the stream is full. It releases the lock meanwhile.
void enqueue(Stream& stream, Work work);
// The same for a copy from the device to the host. All those of a GPU share one engine.
void enqueue_download(Stream& stream, size_t size, Work work);
cudaError_t finish(Lock& lock, Stream& stream);
// Runs `release` once all work that is queued now has finished.
void after_queued_work(std::function<void()> release);

}  // namespace hollow
