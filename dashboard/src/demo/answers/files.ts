import type { Schema } from "@/api/client";
import { notRecorded, type Recording } from "../recording";
import { allowOnly } from "./query";

/** List a job's files that match the search. The recorded jobs have only a few files each, and no folders. */
export function files(recording: Recording, query: URLSearchParams, jobId: string): Schema["JobFileList"] {
  allowOnly(query, "path", "search", "folders", "limit", "cursor");
  if (query.get("path") || query.get("cursor")) throw notRecorded("This folder");
  const all = recording.read<Schema["JobFileList"]>(`/api/jobs/${jobId}/files`);
  const found = all.files.filter(({ path }) => path.toLowerCase().includes(query.get("search")?.toLowerCase() ?? ""));
  const size = found.reduce((sum, file) => sum + file.size_bytes, 0);
  return { ...all, files: found, total_files: found.length, size_bytes: size };
}
