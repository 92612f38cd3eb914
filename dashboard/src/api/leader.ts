import { api } from "./client";
import { every } from "./queries";

const LEADER_MS = 3000;

/** Poll the node for the current leader. A node without a leader cannot know whether its state is up to date. */
export const useLeader = () => api.useQuery("get", "/api/cluster/leader", {}, every(LEADER_MS)).data;
