import type { TabProps } from "../job";

export default function ChartsTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
