// Responds to API requests from a recording, in place of a node.

import { ApiError } from "@/api/errors";
import { audit } from "./answers/audit";
import { files } from "./answers/files";
import { groups } from "./answers/groups";
import { logPage, logText } from "./answers/logs";
import { listOf, search } from "./answers/runs";
import { samples } from "./answers/samples";
import { compare, metrics } from "./answers/series";
import { notRecorded, type Recording } from "./recording";

const FORBIDDEN = 403;
const REFUSAL = "This is a recording, so nothing in it can be changed or run. On your own cluster it works.";

/** Handlers for GET routes with too many possible queries to record. Each gets its pattern's captured group. */
const COMPUTED: [RegExp, (recording: Recording, query: URLSearchParams, name: string) => unknown][] = [
  [/^\/api\/experiments$/, search],
  [/^\/api\/experiments\/groups$/, groups],
  [/^\/api\/jobs$/, listOf("/api/jobs", "jobs")],
  [/^\/api\/jobs\/summaries$/, listOf("/api/jobs/summaries", "summaries")],
  [/^\/api\/jobs\/([^/]+)\/metrics$/, metrics],
  [/^\/api\/jobs\/([^/]+)\/logs\/lines$/, logPage],
  [/^\/api\/jobs\/([^/]+)\/logs\/download$/, logText],
  [/^\/api\/jobs\/([^/]+)\/files$/, files],
  [/^\/api\/audit$/, audit],
  [/^\/api\/datasets\/([^/]+)\/samples$/, samples],
];

/** Respond from the recording. Throw `ApiError` for a write or an unrecorded request. `prefix` is the demo's path. */
export async function respond(recording: Recording, request: Request, prefix = ""): Promise<Response> {
  const url = new URL(request.url);
  url.pathname = url.pathname.slice(prefix.length);
  const { pathname, searchParams } = url;
  if (request.method === "POST" && pathname === "/api/experiments/compare") {
    return Response.json(compare(recording, await request.json()));
  }
  if (request.method !== "GET") throw new ApiError(REFUSAL, FORBIDDEN);
  for (const [pattern, compute] of COMPUTED) {
    const found = pattern.exec(pathname);
    if (found) return responseOf(compute(recording, searchParams, found[1] ?? ""));
  }
  const answer = recording.find(url.href);
  if (!answer) throw notRecorded();
  return responseOf(answer.text ?? answer.json, answer.status);
}

const responseOf = (body: unknown, status = 200) =>
  typeof body === "string" ? new Response(body, { status }) : Response.json(body, { status });
