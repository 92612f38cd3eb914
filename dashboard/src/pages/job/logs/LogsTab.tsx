import type { TabProps } from "../job";

export default function LogsTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
