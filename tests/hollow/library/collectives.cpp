// NCCL's collectives, as messages between the members of a communicator.
//
// A message is a file, and is sent once its receiver has taken it. Two ranks that first send to each other therefore
// deadlock unless they batch their calls, as they do on NCCL.
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <memory>
#include <utility>

#include "communicator.h"

using namespace hollow;

namespace {

struct Message {
  int peer;
  std::string path;
  const char* source;  // null for a message that is received
  char* target;
  size_t size;
  bool is_posted = false;
};

struct Call {
  ncclComm* comm;
  Stream* stream;
  const char* lane;  // messages of collectives never match those of send and recv
  std::vector<Message> messages = {};
  std::function<void()> then = {};

  void add(int sender, int receiver, const void* source, void* target, size_t size) {
    std::string lane = std::string(this->lane) + "-" + std::to_string(sender) + "-" + std::to_string(receiver);
    std::string path = comm->folder + "/" + lane + "-" + std::to_string(comm->counts[lane + (source ? "s" : "r")]++);
    messages.push_back({source ? receiver : sender, path, static_cast<const char*>(source), static_cast<char*>(target), size});
  }
  void send(int peer, const void* source, size_t size) { add(comm->rank, peer, source ? source : "", nullptr, size); }
  void receive(int peer, void* target, size_t size) { add(peer, comm->rank, nullptr, target, size); }

  bool advance() {
    if (comm->is_aborted) return true;
    if (!comm->can_communicate()) return false;
    // All sends read their memory before a receive may overwrite it.
    for (Message& message : messages)
      if (message.source && !std::exchange(message.is_posted, true)) publish(message.path, {message.source, message.size});
    std::erase_if(messages, [&](const Message& message) { return has_arrived(message); });
    if (messages.empty() && then) then();
    return messages.empty();
  }

  bool has_arrived(const Message& message) {
    bool is_peer_lost = comm->has_noticed_loss_of(message.peer);  // first, since a peer may send and then leave
    std::string contents;
    if (message.source ? exists(message.path) : !read(message.path, contents)) {
      if (is_peer_lost) comm->error = ncclRemoteError;
      return false;
    }
    if (message.source) return true;
    if (contents.size() != message.size) return comm->error = ncclInvalidUsage, false;
    contents.copy(message.target, message.size);
    return unlink(message.path.c_str()) == 0;
  }
};

thread_local int open_groups;
thread_local std::vector<Call> grouped;

// The calls of one group on one stream are one kernel, in which all advance together.
void launch_grouped() {
  while (!grouped.empty()) {
    Stream* stream = grouped.front().stream;
    auto others = std::stable_partition(grouped.begin(), grouped.end(), [&](const Call& call) { return call.stream == stream; });
    std::vector<Call> calls(grouped.begin(), others);
    grouped.erase(grouped.begin(), others);
    enqueue(*stream, [calls]() mutable {
      for (auto call = calls.begin(); call != calls.end();) call = call->advance() ? calls.erase(call) : call + 1;
      return calls.empty();
    });
  }
}

// `plan` adds the messages of a call that has `size` bytes as its input. `peer` is -1 for a collective.
ncclResult_t launch(const char* name, ncclComm_t comm, cudaStream_t on, size_t size, int peer, const std::function<void(Call&)>& plan) {
  Lock lock;
  Call call{comm, &stream_of(on), peer < 0 ? "collective" : "message"};
  if (comm->is_aborted || !comm->is_connected() || call.stream->device != comm->device) return ncclInvalidArgument;
  if (use(comm->device)) return ncclUnhandledCudaError;
  log(name, comm->device, R"("stream":%d,"bytes":%zu,"size":%d,"peer":%d)", call.stream->id, size, comm->size, peer);
  plan(call);
  grouped.push_back(call);
  if (!open_groups) launch_grouped();
  return ncclSuccess;
}

struct Bfloat16 {
  uint16_t bits;
  Bfloat16(float value) : bits(std::bit_cast<uint32_t>(value) >> 16) {}
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

template <typename Visit>
void with_type(ncclDataType_t type, Visit visit) {
  switch (type) {
    case ncclInt8: return visit(int8_t());
    case ncclInt32: return visit(int32_t());
    case ncclUint32: return visit(uint32_t());
    case ncclInt64: return visit(int64_t());
    case ncclUint64: return visit(uint64_t());
    case ncclFloat16: return visit(_Float16());
    case ncclBfloat16: return visit(Bfloat16(0));
    case ncclFloat32: return visit(float());
    case ncclFloat64: return visit(double());
    default: return visit(uint8_t());
  }
}

size_t bytes_of(size_t count, ncclDataType_t type) {
  with_type(type, [&](auto number) { count *= sizeof number; });
  return count;
}

// Receives `count` elements from every member, and reduces them into `target` in rank order.
void reduce_into(Call& call, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction) {
  size_t size = bytes_of(count, type);
  int members = call.comm->size;
  auto rows = std::make_shared<std::vector<char>>(members * size);
  for (int peer = 0; peer < members; peer++) call.receive(peer, rows->data() + peer * size, size);
  call.then = [=] {
    with_type(type, [&]<typename Number>(Number) {
      auto* values = reinterpret_cast<Number*>(rows->data());
      for (size_t index = 0; index < count; index++) {
        Number total = values[index];
        for (int peer = 1; peer < members; peer++) {
          Number value = values[peer * count + index];
          if (reduction == ncclMax || reduction == ncclMin) total = (value > total) == (reduction == ncclMax) ? value : total;
          else total = reduction == ncclProd ? Number(total * value) : Number(total + value);
        }
        static_cast<Number*>(target)[index] = reduction == ncclAvg ? Number(total / members) : total;
      }
    });
  };
}

// Sends each member `size` bytes. Their parts of `source` begin `stride` bytes apart.
void send_to_all(Call& call, const void* source, size_t size, size_t stride) {
  for (int peer = 0; peer < call.comm->size; peer++) call.send(peer, static_cast<const char*>(source) + peer * stride, size);
}

void receive_from_all(Call& call, void* target, size_t size) {
  for (int peer = 0; peer < call.comm->size; peer++) call.receive(peer, static_cast<char*>(target) + peer * size, size);
}

}  // namespace

extern "C" {

ncclResult_t ncclGroupStart() {
  open_groups++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  Lock lock;
  if (!open_groups) return ncclInvalidUsage;
  if (!--open_groups) launch_grouped();
  return ncclSuccess;
}

ncclResult_t ncclSend(const void* source, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("send", comm, on, size, peer, [&](Call& call) { call.send(peer, source, size); });
}

ncclResult_t ncclRecv(void* target, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("recv", comm, on, size, peer, [&](Call& call) { call.receive(peer, target, size); });
}

ncclResult_t ncclBroadcast(const void* source, void* target, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("broadcast", comm, on, size, -1, [&](Call& call) {
    if (comm->rank == root) send_to_all(call, source, size, 0);
    call.receive(root, target, size);
  });
}

ncclResult_t ncclBcast(void* values, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t on) {
  return ncclBroadcast(values, values, count, type, root, comm, on);
}

ncclResult_t ncclAllGather(const void* source, void* target, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("all_gather", comm, on, size, -1, [&](Call& call) {
    send_to_all(call, source, size, 0);
    receive_from_all(call, target, size);
  });
}

ncclResult_t ncclGather(const void* source, void* target, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("gather", comm, on, size, -1, [&](Call& call) {
    call.send(root, source, size);
    if (comm->rank == root) receive_from_all(call, target, size);
  });
}

ncclResult_t ncclAlltoAll(const void* source, void* target, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("all_to_all", comm, on, size * comm->size, -1, [&](Call& call) {
    send_to_all(call, source, size, size);
    receive_from_all(call, target, size);
  });
}

ncclResult_t ncclReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction, int root, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("reduce", comm, on, size, -1, [&](Call& call) {
    call.send(root, source, size);
    if (comm->rank == root) reduce_into(call, target, count, type, reduction);
  });
}

ncclResult_t ncclAllReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("all_reduce", comm, on, size, -1, [&](Call& call) {
    send_to_all(call, source, size, 0);
    reduce_into(call, target, count, type, reduction);
  });
}

ncclResult_t ncclReduceScatter(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t on) {
  size_t size = bytes_of(count, type);
  return launch("reduce_scatter", comm, on, size * comm->size, -1, [&](Call& call) {
    send_to_all(call, source, size, size);
    reduce_into(call, target, count, type, reduction);
  });
}
}
