import { Link } from "react-router";
import { to } from "@/model/addresses";
import { Notice } from "@/ui/Notice";
import type { JsonObject } from "./spec/json";

/**
 * A notice that asks the user to confirm that all nodes have the script, for a job without uploaded code.
 * Only the nodes know which files they have, so the form asks instead of guessing from the command.
 */
export function WithoutCode({ spec }: { spec: JsonObject }) {
  const script = spec.get("script");
  if (typeof script !== "string" || !script.trim() || spec.get("code")) return null;
  return (
    <Notice>
      <div className="stack tight">
        <p>
          This job has no code, and the browser uploads none. To send yours, run <code>distroml submit -- COMMAND</code>{" "}
          in its folder, or clone one of the <Link to={to.runs()}>runs</Link> that has it.
        </p>
        <label>
          <input type="checkbox" required /> All nodes have the script, installed or at an absolute path
        </label>
      </div>
    </Notice>
  );
}
