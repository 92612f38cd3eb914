import type { TabProps } from "../job";

export function JobActions(_: TabProps) {
  return null;
}
