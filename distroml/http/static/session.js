// Who is signed in, and what to offer them. The node decides again at each request.

import { ApiError, get, request } from "./api.js";

export const ALL_PROJECTS = "*";
/** Each includes the ones before it. */
export const ROLES = ["read", "submit", "admin"];

export function may(caller, role, project) {
  return [project, ALL_PROJECTS].some((name) => ROLES.indexOf(caller.roles[name]) >= ROLES.indexOf(role));
}

/** The caller, or null if the cluster asks for a token. */
export async function whoAmI() {
  return (await get("/api/session")).caller;
}

/** Trades the token for a cookie that scripts cannot read. The token itself is kept nowhere. */
export async function signIn(token) {
  if (!/^[!-~]+$/.test(token))
    throw new ApiError("A token is one word of ASCII characters. Paste it again, with nothing around it.");
  await request("POST", "/api/session", { headers: { Authorization: `Bearer ${token}` } });
  if (!(await whoAmI()))
    throw new ApiError(
      "The token is valid, but the browser did not keep the session. Allow cookies for this address, and use HTTPS if the node does.",
    );
}

export const signOut = () => request("DELETE", "/api/session");
