// A PrivateUse1 backend that computes with torch's CPU kernels and is as strict as a GPU.
//
// Kernels run when they are launched; only collectives (collectives.py) and copies into pinned memory end later. Each stream
// has a vector clock, so an access that no event orders after another stream's is reported, however the threads were timed.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/is_set_to_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_as_complex_native.h>
#include <ATen/ops/view_as_real_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>
#include <unistd.h>

#include <chrono>
#include <condition_variable>
#include <list>
#include <map>
#include <sstream>

extern "C" int PyGILState_Check();
extern "C" void* PyEval_SaveThread();
extern "C" void PyEval_RestoreThread(void*);

namespace {
using at::Tensor;
using Lock = std::unique_lock<std::recursive_mutex>;
constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr int kStreams = 16, kCollectiveStream = kStreams - 1, kMaxDevices = 16;
constexpr uintptr_t kUnmappable = uintptr_t{1} << 54;  // set in each device address, so the host crashes on it
constexpr size_t kAlignment = 512;
const c10::DispatchKeySet kDeviceKeys(c10::DispatchKey::PrivateUse1), kHostKeys(c10::DispatchKey::CPU);

thread_local c10::DeviceIndex current_device = 0;
thread_local int current_stream = 0;

// --- which devices there are -----------------------------------------------------------------------------------------

std::vector<std::string> split(const char* text) {
  std::vector<std::string> parts;
  std::istringstream rest(text ? text : "");
  for (std::string part; std::getline(rest, part, ',');) parts.push_back(part);
  return parts;
}

pid_t first_user = 0;
std::vector<std::string> uuids_at_first_use;

// As CUDA does: by index or UUID, up to the first entry that names no device, and fixed by the first use.
std::vector<std::string> visible_uuids() {
  if (first_user) return uuids_at_first_use;
  auto installed = split(getenv("STANDIN_GPUS"));
  const char* chosen = getenv("CUDA_VISIBLE_DEVICES");
  if (!chosen) return installed;
  std::vector<std::string> visible;
  for (const auto& entry : split(chosen)) {
    size_t index = 0;
    while (index < installed.size() && entry != installed[index] && entry != std::to_string(index)) index++;
    if (index == installed.size()) break;
    visible.push_back(installed[index]);
  }
  return visible;
}

void begin_use() {
  static std::once_flag once;
  std::call_once(once, [] {
    uuids_at_first_use = visible_uuids();
    first_user = getpid();
  });
  TORCH_CHECK(first_user == getpid(), "Cannot re-initialize the device in a forked subprocess.");
  TORCH_CHECK(!uuids_at_first_use.empty(), "No GPUs are available.");
}

void fail_if_broken() {
  const char* host = getenv("STANDIN_HOST");
  if (!host || size_t(current_device) >= uuids_at_first_use.size()) return;
  auto mark = std::string(host) + "/broken-" + uuids_at_first_use[current_device];
  TORCH_CHECK(access(mark.c_str(), F_OK) != 0, "CUDA error: uncorrectable ECC error encountered");
}

// --- order -----------------------------------------------------------------------------------------------------------

struct Clock : std::array<int64_t, kStreams> {
  Clock() { fill(0); }
  void join(const Clock& other) {
    for (int stream = 0; stream < kStreams; stream++) (*this)[stream] = std::max((*this)[stream], other[stream]);
  }
};

// A copy between device and pinned memory of which the host does not know yet that it has ended.
struct Transfer {
  int stream;
  int64_t tick;
  bool to_host;
  Tensor pinned, values;
};

struct Timeline {
  std::recursive_mutex mutex;
  std::condition_variable_any collective_ended;
  Clock streams[kStreams], host;
  int64_t collectives_done = 0;
  std::list<Transfer> transfers;
  void (*on_wait)(const char*) = nullptr;
};
Timeline& timeline = *new Timeline;  // never destroyed: daemon threads outlive main

// Collectives run in a Python thread, and DTensor calls some operators with the GIL. Declare this before a lock.
struct WithoutGil {
  void* const thread = PyGILState_Check() ? PyEval_SaveThread() : nullptr;
  ~WithoutGil() noexcept(false) {  // Python may unwind a daemon thread here
    if (thread) PyEval_RestoreThread(thread);
  }
};

Clock clock_of(int stream) {
  Lock lock(timeline.mutex);
  return timeline.streams[stream];
}

bool same_bytes(const Tensor& one, const Tensor& other) {
  return memcmp(one.contiguous().const_data_ptr(), other.contiguous().const_data_ptr(), one.nbytes()) == 0;
}

// Ends the transfers that lie before `known`; with `of`, only those of that pinned memory.
void end_transfers(const Clock& known, const Tensor* of = nullptr) {
  std::list<Transfer> ended;  // freed without the lock, since freeing a tensor may need the GIL
  bool overwritten = false;
  {
    c10::InferenceMode untracked;
    Lock lock(timeline.mutex);
    for (auto next = timeline.transfers.begin(); next != timeline.transfers.end();) {
      auto one = next++;
      if (one->tick > known[one->stream] || (of && !of->is_alias_of(one->pinned))) continue;
      if (one->to_host) one->pinned.copy_(one->values);
      else overwritten |= !same_bytes(one->pinned, one->values);
      ended.splice(ended.end(), timeline.transfers, one);
    }
  }
  TORCH_CHECK(!overwritten, "Race: the host changed pinned memory before its copy to the device was known to have ended.");
}

void host_waits(const Clock& until, const char* why) {
  Clock known;
  {
    WithoutGil waiting;
    Lock lock(timeline.mutex);
    timeline.collective_ended.wait(lock, [&] { return timeline.collectives_done >= until[kCollectiveStream]; });
    timeline.host.join(until);
    known = timeline.host;
  }
  end_transfers(known);
  if (timeline.on_wait) timeline.on_wait(why);
  fail_if_broken();
}

bool has_ended(const Clock& clock) {
  if (Lock lock(timeline.mutex); timeline.collectives_done < clock[kCollectiveStream]) return false;
  host_waits(clock, "poll");
  return true;
}

// --- memory ----------------------------------------------------------------------------------------------------------

struct Access {
  size_t begin, end;
  int stream;
  int64_t tick;
  bool writes;
};

struct Allocation {
  char* bytes;
  size_t size;
  std::vector<Access> accesses;
};

char* poisoned(size_t size) {  // NaN in each floating-point type, for whoever reads what nobody wrote
  return static_cast<char*>(memset(aligned_alloc(kAlignment, (size / kAlignment + 1) * kAlignment), 0xff, size));
}

// Read each time, since a forked worker gets its variables after the library was loaded.
size_t device_bytes() {
  const char* given = getenv("STANDIN_MEMORY_BYTES");
  return given ? std::stoull(given) : size_t{16} << 30;
}

struct DeviceMemory final : c10::DeviceAllocator {
  static inline std::atomic<int64_t> used = 0, peak = 0;

  c10::DataPtr allocate(size_t size) override {
    begin_use();
    TORCH_CHECK_WITH(OutOfMemoryError, used + size <= device_bytes(), "CUDA out of memory. Tried to allocate ", size, " bytes.");
    auto* allocation = new Allocation{poisoned(size), size, {}};
    peak = std::max<int64_t>(peak, used += size);
    return {reinterpret_cast<void*>(uintptr_t(allocation->bytes) | kUnmappable), allocation, release, {kType, current_device}};
  }
  static void release(void* context) {
    std::unique_ptr<Allocation> allocation(static_cast<Allocation*>(context));
    used -= allocation->size;
    free(allocation->bytes);
  }
  void copy_data(void* to, const void* from, size_t size) const override {
    auto mapped = [](const void* address) { return reinterpret_cast<void*>(uintptr_t(address) & ~kUnmappable); };
    if (size) memcpy(mapped(to), mapped(from), size);
  }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, c10::Stream) override {}
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void resetPeakStats(c10::DeviceIndex) override { peak = used.load(); }
  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex) override { return {device_bytes() - used, device_bytes()}; }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = stats.reserved_bytes[0].current = used;
    stats.allocated_bytes[0].peak = stats.reserved_bytes[0].peak = peak;
    return stats;
  }
};
DeviceMemory& device_memory = *new DeviceMemory;

struct PinnedMemory final : c10::Allocator {
  static inline auto& sizes = *new std::map<const char*, size_t>;

  c10::DataPtr allocate(size_t size) override {
    begin_use();
    char* bytes = poisoned(size);
    Lock lock(timeline.mutex);
    sizes[bytes] = size;
    return {bytes, bytes, release, at::kCPU};
  }
  static void release(void* bytes) {
    Lock lock(timeline.mutex);
    sizes.erase(static_cast<char*>(bytes));
    free(bytes);
  }
  static bool has(const void* address) {
    Lock lock(timeline.mutex);
    auto found = sizes.upper_bound(static_cast<const char*>(address));
    if (found == sizes.begin()) return false;
    found--;
    return address <= found->first + found->second;
  }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
} pinned_memory;

Allocation& allocation_of(const Tensor& tensor) { return *static_cast<Allocation*>(tensor.storage().data_ptr().get_context()); }

size_t end_of(const Tensor& tensor) {
  return at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
}

void resize_storage(const c10::Storage& storage, size_t size) {
  c10::DeviceGuard on(storage.device());
  auto resized = device_memory.allocate(size);
  device_memory.copy_data(resized.get(), storage.data(), std::min(size, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(resized));
  storage.set_nbytes(size);
}

struct Operand {
  Tensor tensor;
  bool is_written;
};

void record(const Operand& operand, const Clock& now, const std::string& name) {
  const Tensor& tensor = operand.tensor;
  Access own{tensor.storage_offset() * tensor.itemsize(), end_of(tensor), current_stream, now[current_stream], operand.is_written};
  if (!tensor.numel()) return;
  auto& accesses = allocation_of(tensor).accesses;
  std::erase_if(accesses, [&](const Access& other) {
    bool is_before = other.tick <= now[other.stream];
    bool conflicts = other.begin < own.end && own.begin < other.end && (own.writes || other.writes);
    bool is_covered = own.begin <= other.begin && other.end <= own.end && (own.writes || !other.writes);
    if (conflicts && !is_before)
      TORCH_CHECK(false, "Race: ", name, " on stream ", own.stream, " uses memory that stream ", other.stream, " may still use.");
    return other.tick <= timeline.host[other.stream] || (is_before && is_covered);
  });
  accesses.push_back(own);
}

// Puts work on the current stream. A kernel runs at once, so its thread waits for the collectives before it.
int64_t launch(const std::vector<Operand>& operands, const std::string& name) {
  WithoutGil waiting;
  Lock lock(timeline.mutex);
  Clock& clock = timeline.streams[current_stream];
  clock.join(timeline.host);
  clock[current_stream]++;
  const Clock now = clock;
  for (const auto& operand : operands) record(operand, now, name);
  if (current_stream != kCollectiveStream)
    timeline.collective_ended.wait(lock, [&] { return timeline.collectives_done >= now[kCollectiveStream]; });
  return now[current_stream];
}

Tensor sharing(c10::Storage storage, const Tensor& like) {
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), kHostKeys, like.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  alias._set_conj(like.is_conj());
  alias._set_neg(like.is_neg());
  return alias;
}

// A host tensor over the same bytes. If a kernel resizes it, it moves, and `adopt` has the device's tensor follow.
Tensor host_alias(const Tensor& tensor) {
  if (!tensor.is_privateuseone()) return tensor;
  size_t size = tensor.storage().nbytes();
  TORCH_CHECK(end_of(tensor) <= size, "CUDA error: an illegal memory access was encountered");
  return sharing(c10::Storage({}, size, {allocation_of(tensor).bytes, at::kCPU}, c10::GetCPUAllocator(), true), tensor);
}

void adopt(const Tensor& tensor, const Tensor& result) {
  bool has_moved = result.storage().data() != allocation_of(tensor).bytes;
  if (has_moved) {
    resize_storage(tensor.storage(), result.storage().nbytes());
    std::copy_n(static_cast<const char*>(result.storage().data()), result.storage().nbytes(), allocation_of(tensor).bytes);
  }
  if (has_moved || tensor.sizes() != result.sizes() || tensor.strides() != result.strides())
    tensor.unsafeGetTensorImpl()->set_sizes_and_strides(result.sizes(), result.strides(), result.storage_offset());
  if (has_moved) launch({{tensor, true}}, "a result");
}

// --- what torch asks of a backend ------------------------------------------------------------------------------------

// It draws what the host's generator would, from a state of its own.
struct Generator final : c10::GeneratorImpl {
  at::Generator host = at::detail::createCPUGenerator(c10::detail::getNonDeterministicRandom());

  explicit Generator(c10::DeviceIndex index) : GeneratorImpl({kType, index}, kDeviceKeys) {}
  c10::GeneratorImpl& engine() const { return *host.unsafeGetGeneratorImpl(); }
  uint64_t seed() override { return engine().seed(); }
  uint64_t current_seed() const override { return engine().current_seed(); }
  void set_current_seed(uint64_t seed) override { engine().set_current_seed(seed); }
  uint64_t get_offset() const override { return 0; }
  void set_offset(uint64_t) override {}
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override { return engine().get_state(); }
  void set_state(const c10::TensorImpl& state) override { engine().set_state(state); }
  Generator* clone_impl() const override {
    auto* copy = new Generator(device().index());
    copy->host = host.clone();
    return copy;
  }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return deviceCount() > 0; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return first_user != 0; }
  c10::DeviceIndex deviceCount() const override { return visible_uuids().size(); }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  at::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  bool isPinnedPtr(const void* address) const override { return PinnedMemory::has(address); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override { resize_storage(storage, size); }
  at::Generator getNewGenerator(c10::DeviceIndex index) const override {
    return at::make_generator<Generator>(index < 0 ? current_device : index);
  }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex index) const override {
    static auto& defaults = *new std::array<at::Generator, kMaxDevices>;
    auto& found = defaults.at(index < 0 ? current_device : index);
    if (!found.defined()) found = getNewGenerator(index);
    return found;
  }
} hooks;

struct Event {
  Clock clock;
  std::chrono::steady_clock::time_point at = std::chrono::steady_clock::now();
  static Event& from(void* handle) { return *static_cast<Event*>(handle); }
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static c10::Stream stream(c10::Device device, int id) {
    return c10::Stream(c10::Stream::UNSAFE, device.has_index() ? device : c10::Device(kType, current_device), id);
  }

  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return hooks.deviceCount(); }
  c10::Device getDevice() const override { return {kType, current_device}; }
  void uncheckedSetDevice(c10::Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() == current_device || device.index() < deviceCount(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  c10::Device exchangeDevice(c10::Device device) const override {
    auto previous = getDevice();
    setDevice(device);
    return previous;
  }

  c10::Stream getStream(c10::Device device) const override { return stream(device, current_stream); }
  c10::Stream getDefaultStream(c10::Device device) const override { return stream(device, 0); }
  c10::Stream getNewStream(c10::Device device, int) const override {
    static std::atomic<int> count = 0;  // a pool that wraps around, as torch's for CUDA
    return stream(device, 1 + count++ % (kCollectiveStream - 1));
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override { return getNewStream(device, 0); }
  c10::Stream exchangeStream(c10::Stream next) const override {
    return stream(next.device(), std::exchange(current_stream, next.id()));
  }
  bool queryStream(const c10::Stream& one) const override { return has_ended(clock_of(one.id())); }
  void synchronizeStream(const c10::Stream& one) const override { host_waits(clock_of(one.id()), "synchronize"); }
  void synchronizeDevice(c10::DeviceIndex) const override {
    Clock all;
    for (int id = 0; id < kStreams; id++) all.join(clock_of(id));
    host_waits(all, "synchronize");
  }

  void record(void** event, const c10::Stream& on, c10::DeviceIndex, c10::EventFlag) const override {
    destroyEvent(std::exchange(*event, new Event{clock_of(on.id())}), 0);
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  void block(void* event, const c10::Stream& waiting) const override {
    Lock lock(timeline.mutex);
    if (event) timeline.streams[waiting.id()].join(Event::from(event).clock);
  }
  bool queryEvent(void* event) const override { return !event || has_ended(Event::from(event).clock); }
  void synchronizeEvent(void* event) const override {
    if (event) host_waits(Event::from(event).clock, "synchronize");
  }
  double elapsedTime(void* first, void* second, c10::DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(Event::from(second).at - Event::from(first).at).count();
  }
};

// --- operators -------------------------------------------------------------------------------------------------------

Tensor empty(at::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>, std::optional<at::Device> device,
             std::optional<bool>, std::optional<at::MemoryFormat> format) {
  c10::DeviceGuard on(device.value_or(kType));
  return at::detail::empty_generic(size, &device_memory, kDeviceKeys, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                     std::optional<at::Device> device, std::optional<bool>) {
  c10::DeviceGuard on(device.value_or(kType));
  return at::detail::empty_strided_generic(size, stride, &device_memory, kDeviceKeys, c10::dtype_or_default(dtype));
}

// Only with pinned memory does non_blocking return early; the host then sees the old bytes until it has waited.
Tensor copy_from(const Tensor& source, const Tensor& target, bool non_blocking) {
  std::vector<Operand> operands;
  if (source.is_privateuseone()) operands.push_back({source, false});
  if (target.is_privateuseone()) operands.push_back({target, true});
  int64_t tick = launch(operands, "copy_");
  if (operands.size() == 2) {
    host_alias(target).copy_(host_alias(source));
    return target;
  }
  const bool to_host = target.is_cpu();
  const Tensor& host = to_host ? target : source;
  end_transfers(clock_of(current_stream), &host);
  const bool is_deferred = non_blocking && PinnedMemory::has(host.storage().data());
  if (!is_deferred || !to_host) host_alias(target).copy_(host_alias(source));
  if (is_deferred) {
    Transfer transfer{current_stream, tick, to_host, sharing(host.storage(), host), host_alias(source).clone()};
    Lock lock(timeline.mutex);
    timeline.transfers.push_back(std::move(transfer));
  } else {
    host_waits(clock_of(current_stream), to_host ? "copy to host" : "copy to device");
  }
  return target;
}

Tensor& set_storage(Tensor& self, at::Storage storage, int64_t offset, at::IntArrayRef size, at::IntArrayRef stride) {
  auto* impl = self.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  if (stride.empty()) impl->set_sizes_contiguous(size);
  else impl->set_sizes_and_strides(size, stride);
  impl->set_storage_offset(offset);
  return self;
}

// One call of an operator, handed to its CPU kernel.
class Call {
 public:
  explicit Call(const c10::OperatorHandle& op) : op_(op), name_(op.schema().name()) {}

  void run(torch::jit::Stack& stack) {
    const auto& formals = op_.schema().arguments();
    auto actual = stack.end() - formals.size();
    for (const auto& formal : formals) {
      *actual = argument(*actual, formal);
      actual++;
    }
    launch(operands_, name_);
    op_.redispatchBoxed(kHostKeys, &stack);
    for (size_t at = 0; at < operands_.size(); at++)
      if (operands_[at].is_written) adopt(operands_[at].tensor, aliases_[at]);
    bool informs_host = has_shape_from_values();
    for (auto value = stack.end() - op_.schema().returns().size(); value != stack.end(); value++) {
      if (value->isTensor() || value->isList()) *value = result(*value);
      else informs_host = true;
    }
    if (informs_host) host_waits(clock_of(current_stream), "read a value");
  }

 private:
  template <class Convert>
  static c10::IValue each(const c10::IValue& list, Convert convert) {
    auto converted = list.toList().copy();
    for (size_t at = 0; at < converted.size(); at++) converted.set(at, convert(converted.get(at)));
    return converted;
  }

  c10::IValue argument(const c10::IValue& value, const c10::Argument& formal) {
    if (value.isList()) return each(value, [&](const c10::IValue& item) { return argument(item, formal); });
    if (value.isDevice()) return c10::Device(at::kCPU);
    if (formal.name() == "generator") {
      auto generator = value.isNone() ? hooks.getDefaultGenerator(device_ ? device_->index() : -1) : value.toGenerator();
      TORCH_CHECK(generator.device().type() == kType, name_, ": expected a generator of the device, not of the host.");
      return generator.get<Generator>()->host;
    }
    if (!value.isTensor() || !value.toTensor().defined()) return value;
    const Tensor& tensor = value.toTensor();
    const bool is_written = formal.alias_info() && formal.alias_info()->isWrite(), is_index = formal.name() == "indices";
    has_mask_ |= is_index && tensor.scalar_type() == at::kBool;
    if (tensor.is_cpu() && !is_written && (tensor.dim() == 0 || is_index)) return value;
    TORCH_CHECK(device_.value_or(tensor.device()) == tensor.device(), name_,
                ": Expected all tensors to be on the same device, but found ", *device_, " and ", tensor.device(), ".");
    device_ = tensor.device();
    if (tensor.is_cpu()) return value;
    operands_.push_back({tensor, is_written});
    return aliases_.emplace_back(host_alias(tensor));
  }

  c10::IValue result(const c10::IValue& value) {
    if (value.isList()) return each(value, [&](const c10::IValue& item) { return result(item); });
    if (!value.isTensor() || !value.toTensor().defined()) return value;
    const Tensor& computed = value.toTensor();
    for (size_t at = 0; at < operands_.size(); at++)
      if (operands_[at].is_written && computed.is_same(aliases_[at])) return operands_[at].tensor;
    Tensor on_device = empty({0}, computed.scalar_type(), {}, device_, {}, {});
    adopt(on_device, computed);
    return on_device;
  }

  bool has_shape_from_values() const {
    for (auto known : {"aten::nonzero", "aten::masked_select", "aten::_unique2", "aten::bincount"})
      if (name_ == known) return true;
    return has_mask_ && name_ == "aten::index";
  }

  const c10::OperatorHandle& op_;
  const std::string& name_;
  std::optional<c10::Device> device_;
  std::vector<Operand> operands_;
  std::vector<Tensor> aliases_;
  bool has_mask_ = false;
};

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) { Call(op).run(*stack); }

// Returns the collective's tick, and host aliases of its inputs and then its outputs.
std::tuple<int64_t, std::vector<Tensor>> launch_collective(at::TensorList inputs, at::TensorList outputs) {
  std::vector<Operand> operands;
  for (const Tensor& input : inputs) operands.push_back({input, false});
  for (const Tensor& output : outputs) operands.push_back({output, true});
  std::vector<Tensor> aliases;
  for (const auto& [tensor, _] : operands) {
    TORCH_CHECK_VALUE(tensor.is_privateuseone() && tensor.is_contiguous(), "Collectives take contiguous tensors of the device.");
    aliases.push_back(host_alias(tensor));
  }
  return {launch(operands, "a collective"), aliases};
}

TORCH_LIBRARY(standin, library) {
  library.def("launch_collective", launch_collective);
  library.def("default_generator", [](int64_t index) -> at::Generator { return hooks.getDefaultGenerator(index); });
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<run_on_host>()); }

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("_copy_from", copy_from);
  library.impl("record_stream", [](Tensor&, at::Stream) {});
  library.impl("_has_compatible_shallow_copy_type", [](const Tensor& one, const Tensor& other) { return !one.is_meta() && !other.is_meta(); });
  // These only describe memory.
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("is_set_to", at::native::is_set_to);
  library.impl("set_.source_Storage", at::native::set_);
  library.impl("set_.source_Storage_storage_offset", set_storage);
  library.impl("set_.source_Tensor", at::native::set_tensor_);
  library.impl("unfold", at::native::unfold);
  library.impl("view", at::native::view);
  library.impl("view_as_complex", at::native::view_as_complex);
  library.impl("view_as_real", at::native::view_as_real);
  // Torch would decompose these for an unknown device, which rounds differently from the CPU's kernels.
  for (auto name : {"convolution", "convolution_backward", "native_group_norm", "native_layer_norm"})
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<run_on_host>());
}
}  // namespace

extern "C" {
void standin_register() {
  c10::SetAllocator(kType, &device_memory);
  c10::impl::registerDeviceGuard(kType, new Guard);
  at::RegisterPrivateUse1HooksInterface(&hooks);
}
int standin_device_count() { return hooks.deviceCount(); }
int standin_first_user() { return first_user; }
const char* standin_uuid(int index) {
  static thread_local std::string uuid;
  auto visible = visible_uuids();
  return size_t(index) < visible.size() ? (uuid = visible[index]).c_str() : nullptr;
}
void standin_pin(const char* begin, size_t size) {  // a size of 0 unpins
  Lock lock(timeline.mutex);
  if (size) PinnedMemory::sizes[begin] = size;
  else PinnedMemory::sizes.erase(begin);
}
void standin_on_wait(void (*callback)(const char*)) { timeline.on_wait = callback; }
void standin_collective_done(int64_t tick) {
  Lock lock(timeline.mutex);
  timeline.collectives_done = tick;
  timeline.collective_ended.notify_all();
}
}
