import type { TabProps } from "../job";

export default function StoryTab({ job }: TabProps) {
  return <p>{job.name}</p>;
}
