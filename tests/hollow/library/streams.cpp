// Streams and events. Work runs at once unless it is queued behind a collective that waits for its peers.
#include <pthread.h>
#include <signal.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <map>
#include <memory>
#include <thread>
#include <utility>

#include "hollow.h"

namespace hollow {
namespace {

using namespace std::chrono_literals;
constexpr std::chrono::microseconds FIRST_PAUSE = 100us, LONGEST_PAUSE = 5ms;
constexpr size_t MAX_LAUNCHES = 1024, HELD_FROM_BYTES = 16384;

// Never destroyed, since torch's threads make calls while the process exits.
struct State {
  std::mutex mutex;
  std::condition_variable has_work, has_progressed;
  std::deque<Stream> streams;
  std::map<int, Stream*> defaults;
  std::deque<std::pair<long, std::function<void()>>> releases;
  long enqueued = 0;
  int created = 0;
  bool has_thread = false;
};

State& state() {
  static State* state = [] {
    auto unlock = [] { hollow::state().mutex.unlock(); };
    pthread_atfork([] { hollow::state().mutex.lock(); }, unlock, unlock);
    return new State;
  }();
  return *state;
}

// Returns the number of the oldest work that has not finished.
long oldest_queued() {
  long oldest = LONG_MAX;
  for (const Stream& stream : state().streams)
    if (!stream.queue.empty()) oldest = std::min(oldest, stream.queue.front().first);
  return oldest;
}

// Advances all streams, and returns whether any work has finished. A broken GPU does nothing, so its peers wait.
bool advance() {
  bool has_advanced = false;
  for (Stream& stream : state().streams)
    while (!stream.queue.empty() && !error_of(stream.device) && !is_held_up(stream.device) && stream.queue.front().second()) {
      stream.queue.pop_front();
      has_advanced = true;
    }
  for (auto& releases = state().releases; !releases.empty() && releases.front().first < oldest_queued(); releases.pop_front())
    releases.front().second();
  return has_advanced;
}

void run_streams() {
  sigset_t signals;
  sigfillset(&signals);
  pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  Lock lock;
  for (auto pause = FIRST_PAUSE;; pause = std::min(2 * pause, LONGEST_PAUSE)) {
    while (advance()) {
      state().has_progressed.notify_all();
      pause = FIRST_PAUSE;
    }
    if (oldest_queued() == LONG_MAX) state().has_work.wait(lock);
    else state().has_work.wait_for(lock, pause);
  }
}

struct Event {
  int device;
  std::shared_ptr<bool> has_happened = std::make_shared<bool>(true);  // a new one for each record
  int stream = -1;
};

}  // namespace

Lock::Lock() : unique_lock(state().mutex) {}

void Lock::wait(const std::function<bool()>& is_over) {
  while (!is_over()) state().has_progressed.wait_for(*this, LONGEST_PAUSE);
}

Stream& stream_of(cudaStream_t handle) {
  if (handle && handle != cudaStreamLegacy && handle != cudaStreamPerThread) return *reinterpret_cast<Stream*>(handle);
  Stream*& stream = state().defaults[current_device()];
  return *(stream ? stream : stream = &state().streams.emplace_back(Stream{current_device(), 0, {}}));
}

void enqueue(Stream& stream, Work work) {
  if (stream.queue.empty() && !is_held_up(stream.device) && work()) return;
  if (stream.queue.size() >= MAX_LAUNCHES) {
    log("full", stream.device, R"("stream":%d,"is_main_thread":%s)", stream.id, gettid() == getpid() ? "true" : "false");
    std::unique_lock callers(state().mutex, std::adopt_lock);
    while (stream.queue.size() >= MAX_LAUNCHES && !error_of(stream.device)) state().has_progressed.wait_for(callers, LONGEST_PAUSE);
    callers.release();
  }
  stream.queue.emplace_back(++state().enqueued, std::move(work));
  if (!std::exchange(state().has_thread, true)) std::thread(run_streams).detach();
  state().has_work.notify_one();
}

void enqueue_download(Stream& stream, size_t size, Work work) {
  size_t ahead = 0;
  for (const Stream& other : state().streams)
    if (&other != &stream && other.device == stream.device) ahead += other.download_bytes;
  if (ahead) log("behind", stream.device, R"("stream":%d,"bytes":%zu)", stream.id, ahead);
  stream.download_bytes += size;
  enqueue(stream, [&stream, size, work] {
    if (size >= HELD_FROM_BYTES && exists(fault("downloads-are-held"))) return false;
    stream.download_bytes -= size;
    return work();
  });
}

cudaError_t finish(Lock& lock, Stream& stream) {
  long last = state().enqueued;
  lock.wait([&] { return stream.queue.empty() || stream.queue.front().first > last || error_of(stream.device); });
  return use(stream.device);
}

void after_queued_work(std::function<void()> release) {
  if (oldest_queued() == LONG_MAX) release();
  else state().releases.emplace_back(state().enqueued, std::move(release));
}

}  // namespace hollow

using namespace hollow;

extern "C" {

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* handle, unsigned, int) {
  Lock lock;
  *handle = reinterpret_cast<cudaStream_t>(&state().streams.emplace_back(Stream{current_device(), ++state().created, {}}));
  return use(current_device());
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* handle, unsigned flags) { return cudaStreamCreateWithPriority(handle, flags, 0); }
cudaError_t cudaStreamCreate(cudaStream_t* handle) { return cudaStreamCreateWithFlags(handle, 0); }

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -3;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t handle) {
  Lock lock;
  Stream& stream = stream_of(handle);
  if (cudaError_t error = use(stream.device)) return error;
  return stream.queue.empty() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t handle) {
  Lock lock;
  Stream& stream = stream_of(handle);
  if (cudaError_t error = use(stream.device)) return error;
  log("synchronize", stream.device, R"("stream":%d)", stream.id);
  return finish(lock, stream);
}

cudaError_t cudaDeviceSynchronize() {
  Lock lock;
  if (cudaError_t error = use(current_device())) return error;
  log("synchronize", current_device());
  for (size_t index = 0; index < state().streams.size(); index++)
    if (state().streams[index].device == current_device()) finish(lock, state().streams[index]);
  return use(current_device());
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* handle, unsigned) {
  Lock lock;
  *handle = reinterpret_cast<cudaEvent_t>(new Event{current_device()});
  return use(current_device());
}

cudaError_t cudaEventCreate(cudaEvent_t* handle) { return cudaEventCreateWithFlags(handle, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t handle) {
  Lock lock;
  delete reinterpret_cast<Event*>(handle);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t handle, cudaStream_t on) {
  Lock lock;
  Event& event = *reinterpret_cast<Event*>(handle);
  Stream& stream = stream_of(on);
  if (cudaError_t error = use(stream.device)) return error;
  if (event.device != stream.device) return cudaErrorInvalidResourceHandle;
  event.stream = stream.id;
  enqueue(stream, [has_happened = event.has_happened = std::make_shared<bool>(false)] { return *has_happened = true; });
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t handle, cudaStream_t on, unsigned) { return cudaEventRecord(handle, on); }

cudaError_t cudaEventQuery(cudaEvent_t handle) {
  Lock lock;
  Event& event = *reinterpret_cast<Event*>(handle);
  if (cudaError_t error = use(event.device)) return error;
  return *event.has_happened ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t handle) {
  Lock lock;
  Event event = *reinterpret_cast<Event*>(handle);
  if (cudaError_t error = use(event.device)) return error;
  log("synchronize", event.device, R"("stream":%d)", event.stream);
  lock.wait([&] { return *event.has_happened || error_of(event.device); });
  return use(event.device);
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t end) {
  *milliseconds = 0;
  return cudaEventQuery(end);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t on, cudaEvent_t handle, unsigned) {
  Lock lock;
  Event& event = *reinterpret_cast<Event*>(handle);
  Stream& stream = stream_of(on);
  if (cudaError_t error = use(stream.device)) return error;
  log("wait", stream.device, R"("stream":%d,"other_stream":%d)", stream.id, event.stream);
  enqueue(stream, [has_happened = event.has_happened] { return *has_happened; });
  return cudaSuccess;
}
}
