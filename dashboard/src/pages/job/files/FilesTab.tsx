import type { TabProps } from "../job";

export default function FilesTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
