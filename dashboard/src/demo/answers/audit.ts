import type { Schema } from "@/api/client";
import type { Recording } from "../recording";
import { allowOnly, pageOf } from "./query";

export function audit(recording: Recording, query: URLSearchParams): Schema["AuditPage"] {
  allowOnly(query, "project", "who", "action", "target", "outcome", "since", "limit", "cursor");
  const allows = (name: string, ...values: string[]) => !query.has(name) || values.includes(query.get(name) ?? "");
  const found = recording
    .read<Schema["AuditPage"]>("/api/audit")
    .records.filter(
      (one) =>
        allows("project", one.project) &&
        allows("who", one.who, one.token_id) &&
        allows("action", one.action) &&
        allows("target", ...one.target.split(" ")) &&
        allows("outcome", one.outcome === "ok" ? "ok" : "refused") &&
        Date.parse(one.at) >= Date.parse(query.get("since") ?? one.at),
    );
  const { items, next_cursor } = pageOf(found, query);
  return { records: items, next_cursor };
}
