import type { TabProps } from "../job";

export default function DetailsTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
