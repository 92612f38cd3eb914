// The life of a communicator: connecting, splitting, failing and aborting.
#include "communicator.h"

#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <fstream>
#include <random>
#include <sstream>

using namespace hollow;

void hollow::publish(const std::string& path, const std::string& contents) {
  std::ofstream(path + ".draft", std::ios::binary) << contents;
  rename((path + ".draft").c_str(), path.c_str());
}

bool hollow::read(const std::string& path, std::string& contents) {
  std::ifstream file(path, std::ios::binary | std::ios::ate);
  if (!file) return false;
  contents.resize(file.tellg());
  return bool(file.seekg(0).read(contents.data(), contents.size()));
}

namespace {

// A test injects one of these faults by appending a byte to its file.
long injected(const std::string& name) {
  struct stat file;
  return stat(fault(name).c_str(), &file) ? 0 : file.st_size;
}

// Returns whether a fault that happens once was injected. A guarded process may not even try to remove a file.
bool consume(const std::string& name) { return exists(fault(name)) && unlink(fault(name).c_str()) == 0; }

// The network's files stand for the hardware, so they are the driver's own, also in a guarded process.
const int claimed = getenv("HOLLOW_NETWORK") ? setenv("CUDA_CACHE_PATH", getenv("HOLLOW_NETWORK"), 0) : 0;

std::string stall_of(int device) { return "stall-" + visible_gpus()[device].uuid; }
std::string member_file(const ncclComm& comm, int rank) { return comm.folder + "/member-" + std::to_string(rank); }

ncclResult_t create(Lock& lock, ncclComm_t* out, const std::string& folder, int size, int rank, int device, bool is_blocking) {
  if (use(device)) return ncclUnhandledCudaError;
  // NCCL opens every GPU that NVML counts, visible or not.
  for (const std::string& uuid : uuids_of_host())
    if (exists(fault("lost-" + uuid))) return ncclSystemError;
  ncclComm& comm = *(*out = new ncclComm{folder, rank, size, device, is_blocking, injected("link-failures"), injected(stall_of(device))});
  // NCCL reads each of its variables once in a process.
  static const std::string nvls = variable("NCCL_NVLS_ENABLE");
  log("connect", device, R"("size":%d,"blocking":%s,"nvls":"%s")", size, is_blocking ? "true" : "false", nvls.c_str());
  mkdir(folder.c_str(), 0777);
  publish(member_file(comm, rank), std::to_string(getpid()) + "\n" + variable("HOLLOW_HOST") + "\n" + visible_gpus()[device].uuid);
  if (!is_blocking) return ncclInProgress;
  lock.wait([&] { return comm.is_connected(); });
  return comm.error;
}

bool blocks(const ncclConfig_t* config, bool by_default) {
  if (!variable("NCCL_COMM_BLOCKING").empty()) return variable("NCCL_COMM_BLOCKING") != "0";
  return config && config->blocking != NCCL_CONFIG_UNDEF_INT ? config->blocking : by_default;
}

}  // namespace

bool ncclComm::is_connected() {
  for (std::string text; int(members.size()) < size && read(member_file(*this, members.size()), text);) {
    Member member;
    std::istringstream lines(text);
    std::getline(lines >> member.pid >> std::ws, member.host) >> member.gpu;
    for (const Member& other : members)
      if (other.gpu == member.gpu) error = ncclInvalidUsage;  // "Duplicate GPU detected"
    members.push_back(member);
  }
  return int(members.size()) == size;
}

bool ncclComm::can_communicate() {
  if (!is_connected()) return false;
  if (size == 1) return true;
  if (consume("death-" + visible_gpus()[device].uuid)) kill(getpid(), SIGKILL);
  if (injected("link-failures") > link_failures || exists(fault("link-is-cut"))) error = ncclRemoteError;
  return !error && injected(stall_of(device)) == stalls;
}

bool ncclComm::has_noticed_loss_of(int peer) const {
  if (members[peer].host == members[rank].host) return false;
  return kill(members[peer].pid, 0) != 0 || exists(member_file(*this, peer) + "-aborted");
}

extern "C" {

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* out, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  Lock lock;
  return create(lock, out, variable("HOLLOW_NETWORK") + "/" + id.internal, size, rank, current_device(), blocks(config, true));
}

ncclResult_t ncclCommInitRank(ncclComm_t* out, int size, ncclUniqueId id, int rank) { return ncclCommInitRankConfig(out, size, id, rank, nullptr); }

// Every member of the parent takes part, also one that joins no new communicator.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* out, ncclConfig_t* config) {
  Lock lock;
  std::string split = parent->folder + "/split-" + std::to_string(++parent->splits) + "-";
  publish(split + std::to_string(parent->rank), std::to_string(color) + " " + std::to_string(key));
  int size = 0, rank = 0;
  for (int member = 0; member < parent->size; member++) {
    std::string text;
    lock.wait([&] { return parent->is_aborted || read(split + std::to_string(member), text); });
    if (parent->is_aborted) return ncclInternalError;
    int its_color, its_key;
    std::istringstream(text) >> its_color >> its_key;
    size += its_color == color;
    rank += its_color == color && std::pair(its_key, member) < std::pair(key, parent->rank);
  }
  *out = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  return create(lock, out, split + "color-" + std::to_string(color), size, rank, parent->device, blocks(config, parent->is_blocking));
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  Lock lock;
  if (!comm) return ncclInvalidArgument;
  *error = comm->is_connected() ? comm->error : ncclInProgress;
  return ncclSuccess;
}

// Queued collectives end at once, and leave their outputs as they are. The memory stays, since they refer to it.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  Lock lock;
  if (!comm) return ncclSuccess;
  log("abort", comm->device);
  if (consume("abort-hangs")) lock.wait([] { return false; });
  comm->is_aborted = true;
  publish(member_file(*comm, comm->rank) + "-aborted", "");
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}
}
