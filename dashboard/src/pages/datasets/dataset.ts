import type { Schema } from "@/api/client";

export type Dataset = Schema["DatasetDetails"];

/** Return the request parameters for this exact dataset version, even if the page's URL names no version. */
export const ofDataset = <Query extends object>({ reference, project }: Dataset, query: Query) => ({
  params: { path: { name: reference }, query: { project, ...query } },
});
