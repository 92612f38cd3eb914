import type { Schema } from "@/api/client";

export type Dataset = Schema["DatasetDetails"];

/** The parameters of a request about one version, also where the address names only the newest. */
export const ofDataset = <Query extends object>({ reference, project }: Dataset, query: Query) => ({
  params: { path: { name: reference }, query: { project, ...query } },
});
