import { api } from "./client";
import { every } from "./queries";

const LEADER_MS = 3000;

/** Whom the node takes for the leader. Without one, it cannot know whether its state still holds. */
export const useLeader = () => api.useQuery("get", "/api/cluster/leader", {}, every(LEADER_MS)).data;
