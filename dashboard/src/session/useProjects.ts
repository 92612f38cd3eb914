import { api } from "@/api/client";
import { may, type Role, useCaller } from "./caller";

/** Return the names of the projects in which the caller has at least `role`. */
export function useProjects(role: Role): string[] {
  const caller = useCaller();
  const projects = api.useQuery("get", "/api/projects").data?.projects ?? [];
  return projects.map(({ name }) => name).filter((name) => may(caller, role, name));
}
