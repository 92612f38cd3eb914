// API clients, typed by schema.d.ts, which `make dashboard` generates from the OpenAPI document.

import createFetchClient from "openapi-fetch";
import createQueryClient from "openapi-react-query";
import { exactParameters } from "./largeIntegers";
import { onNode } from "./location";
import type { components, paths } from "./schema";
import { send } from "./transport";

export type Schema = components["schemas"];

/** The client for requests outside of hooks: `await http.POST("/api/jobs/{job_id}/pause", { params })`. */
export const http = createFetchClient<paths>({ baseUrl: onNode(""), fetch: send });
http.use(exactParameters);

/** The query hooks for components: `api.useQuery("get", "/api/projects", {}, every(5000))`. */
export const api = createQueryClient(http);

/** Return the parsed body of a response. No error check is needed, because `send` throws on errors. */
export async function dataOf<T>(response: Promise<{ data?: T }>): Promise<T> {
  return (await response).data as T;
}
