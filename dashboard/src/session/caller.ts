// The signed-in user and their roles, which decide what the pages offer. The node still authorizes each request.

import { createContext, use } from "react";
import type { Schema } from "@/api/client";

export type Caller = Schema["CallerView"];
export type Role = Schema["Role"];

export const ALL_PROJECTS = "*";
/** The roles in ascending order. Each includes the permissions of the roles before it. */
export const ROLES: readonly Role[] = ["read", "submit", "admin"];

export const CallerContext = createContext<Caller | null>(null);

export function useCaller(): Caller {
  const caller = use(CallerContext);
  if (!caller) throw new Error("Only a page behind the sign-in has a caller.");
  return caller;
}

/** Return whether the caller has at least `role` in `project`. Pass `ALL_PROJECTS` to test for a cluster-wide role. */
export function may(caller: Caller, role: Role, project: string): boolean {
  return [project, ALL_PROJECTS].some((name) => {
    const held = caller.roles[name];
    return held !== undefined && ROLES.indexOf(held) >= ROLES.indexOf(role);
  });
}

/** Return whether the caller has the role in at least one project. */
export const maySomewhere = (caller: Caller, role: Role) =>
  Object.keys(caller.roles).some((project) => may(caller, role, project));

export const isClusterAdmin = (caller: Caller) => may(caller, "admin", ALL_PROJECTS);
