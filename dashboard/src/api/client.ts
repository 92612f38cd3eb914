// The API with the types of its OpenAPI document, from which `make dashboard` generates schema.d.ts.

import createFetchClient from "openapi-fetch";
import createQueryClient from "openapi-react-query";
import { exactParameters } from "./largeIntegers";
import { onNode } from "./location";
import type { components, paths } from "./schema";
import { send } from "./transport";

export type Schema = components["schemas"];

/** For requests outside of hooks: `await http.POST("/api/jobs/{job_id}/pause", { params })`. */
export const http = createFetchClient<paths>({ baseUrl: onNode(""), fetch: send });
http.use(exactParameters);

/** For components: `api.useQuery("get", "/api/projects", {}, every(5000))`. */
export const api = createQueryClient(http);

/** The document of a response. `send` has thrown if there was an error. */
export async function dataOf<T>(response: Promise<{ data?: T }>): Promise<T> {
  return (await response).data as T;
}
