import type { ComponentProps } from "react";
import { Link } from "react-router";
import { hasCluster } from "@/model/setting";
import type { TabProps } from "./job";

/** A link from a job to another page of its cluster, or only the link's text where there are no such pages. */
export function ClusterLink({ job, ...link }: TabProps & ComponentProps<typeof Link>) {
  return hasCluster(job) ? <Link {...link} /> : <span className={link.className}>{link.children}</span>;
}
