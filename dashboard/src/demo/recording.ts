// The recorded responses of a real cluster, in the format that tests/dashboard/recorder writes.

import type { Schema } from "@/api/client";
import { ApiError } from "@/api/errors";

export interface Answer {
  status: number;
  json?: unknown;
  text?: string;
}

export interface RecordingFile {
  recorded_at: string;
  /** A sentence or two on what happened during the recording. */
  summary: string;
  /** The ID of the job that had the failures. */
  main_job: string;
  /** The responses, keyed by path and query string. */
  responses: Record<string, Answer>;
}

/** The query parameters that lookups ignore. A recording is too small and too short for them to change a response. */
const WITHOUT_EFFECT = ["consistency", "limit", "failed_within_s"];
/** The HTTP status for a request that was not recorded: Not Implemented, which pages do not retry. */
export const NOT_RECORDED = 501;

export const notRecorded = (what = "This") =>
  new ApiError(`${what} is not part of the recording. On your own cluster it works.`, NOT_RECORDED);

export class Recording {
  readonly #answers: Map<string, Answer>;

  constructor(responses: RecordingFile["responses"]) {
    this.#answers = new Map(Object.entries(responses).map(([url, answer]) => [keyOf(url), answer]));
  }

  find(url: string): Answer | undefined {
    return this.#answers.get(keyOf(url));
  }

  /** Return the JSON body recorded for `url`. Throw `ApiError` if the response was an error or was not recorded. */
  read<T>(url: string): T {
    const answer = this.find(url);
    if (!answer) throw notRecorded();
    if (answer.status !== 200) throw new ApiError((answer.json as Schema["Problem"]).detail, answer.status);
    return answer.json as T;
  }
}

/** Return a URL's lookup key, which is independent of its percent-encoding and of the order of its parameters. */
function keyOf(url: string): string {
  const { pathname, searchParams } = new URL(url, "http://recording");
  for (const name of WITHOUT_EFFECT) searchParams.delete(name);
  searchParams.delete("offset", "0");
  searchParams.sort();
  const path = pathname.replace(/%[0-7][\da-f]/gi, (code) => decodeURIComponent(code));
  return `${path}?${searchParams}`;
}
