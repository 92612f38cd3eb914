import type { TabProps } from "../job";

export default function CheckpointsTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
