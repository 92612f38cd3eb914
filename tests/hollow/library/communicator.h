// A communicator of the hollow NCCL. Its members meet, and leave their messages, in a folder of the network.
#pragma once

#include "hollow.h"

#include <nccl.h>

#include <map>

struct ncclComm {
  struct Member {
    int pid;
    std::string host, gpu;
  };

  std::string folder;
  int rank, size, device;
  bool is_blocking;
  long link_failures, stalls;  // how many had been injected when it was created
  std::vector<Member> members = {};
  ncclResult_t error = ncclSuccess;
  bool is_aborted = false;
  int splits = 0;
  std::map<std::string, long> counts = {};  // of the messages in each lane

  // Returns whether all members have arrived.
  bool is_connected();
  // Returns whether injected faults let this rank's messages pass, and sets `error` if NCCL would notice.
  bool can_communicate();
  // Returns whether NCCL would notice that a member has left. It notices only a socket that is closed, between hosts.
  bool has_noticed_loss_of(int peer) const;
};

namespace hollow {

// Writes a file that readers see whole or not at all.
void publish(const std::string& path, const std::string& contents);
bool read(const std::string& path, std::string& contents);

}  // namespace hollow
