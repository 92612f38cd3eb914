// What a real cluster once answered, as tests/dashboard/recorder stores it.

import type { Schema } from "@/api/client";
import { ApiError } from "@/api/errors";

export interface Answer {
  status: number;
  json?: unknown;
  text?: string;
}

export interface RecordingFile {
  recorded_at: string;
  /** What happened, in a sentence or two. */
  summary: string;
  /** The job with the failures. */
  main_job: string;
  /** By path and query. */
  responses: Record<string, Answer>;
}

/** A recording is so small and so short that these change no answer. */
const WITHOUT_EFFECT = ["consistency", "limit", "failed_within_s"];
/** The status of what a node has not implemented, so that pages do not ask again. */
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

  /** The document of a successful response. Throws `ApiError` for a recorded refusal, and where nothing is recorded. */
  read<T>(url: string): T {
    const answer = this.find(url);
    if (!answer) throw notRecorded();
    if (answer.status !== 200) throw new ApiError((answer.json as Schema["Problem"]).detail, answer.status);
    return answer.json as T;
  }
}

/** The same however a URL is encoded, and in whichever order its parameters are. */
function keyOf(url: string): string {
  const { pathname, searchParams } = new URL(url, "http://recording");
  for (const name of WITHOUT_EFFECT) searchParams.delete(name);
  searchParams.delete("offset", "0");
  searchParams.sort();
  const path = pathname.replace(/%[0-7][\da-f]/gi, (code) => decodeURIComponent(code));
  return `${path}?${searchParams}`;
}
