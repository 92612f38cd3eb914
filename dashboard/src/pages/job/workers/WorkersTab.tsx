import type { TabProps } from "../job";

export default function WorkersTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
