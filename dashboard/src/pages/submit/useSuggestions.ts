import { api } from "@/api/client";
import { useProjects } from "@/session/useProjects";
import type { Editing } from "./fields/editing";
import { kindOf } from "./spec/draft";
import type { JsonObject } from "./spec/json";
import type { SpecField } from "./spec/schema";

/** Suggest the projects that the caller may submit to, and the chosen one's datasets. The form works without them. */
export function useSuggestions(fields: readonly SpecField[], spec: JsonObject): Editing["suggestions"] {
  const projects = useProjects("submit");
  const datasets = api.useQuery("get", "/api/datasets").data?.datasets ?? [];
  const project = spec.get("project");
  const builtIn = kindOf(spec) === "scripts" ? [] : (fields.find(({ id }) => id === "dataset")?.examples ?? []);
  const registered = datasets.filter((one) => !project || one.project === project).map((one) => one.reference);
  return {
    project: projects,
    dataset: [...new Set([...builtIn, ...registered])],
  };
}
