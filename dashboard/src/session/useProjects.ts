import { api } from "@/api/client";
import { may, type Role, useCaller } from "./caller";

/** The names of the projects in which the caller has that role. */
export function useProjects(role: Role): string[] {
  const caller = useCaller();
  const projects = api.useQuery("get", "/api/projects").data?.projects ?? [];
  return projects.map(({ name }) => name).filter((name) => may(caller, role, name));
}
