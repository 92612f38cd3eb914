import { keepPreviousData } from "@tanstack/react-query";
import { useEffect, useEffectEvent, useState } from "react";
import { useNavigate } from "react-router";
import { api } from "@/api/client";
import { to } from "@/model/addresses";
import { plural } from "@/model/format";
import { may, useCaller } from "@/session/caller";
import { BulkDialog, type Outcome, type Plan, Report } from "./BulkDialog";
import { ACTIONS } from "./bulk";
import styles from "./runs.module.css";
import { MAX_SELECTED, useSelection } from "./useSelection";

const MAX_COMPARED = 32;

/** A bar with the actions on the selected runs, including runs on other pages. */
export function SelectionBar() {
  const caller = useCaller();
  const navigate = useNavigate();
  const { ids, has, set } = useSelection();
  const [plan, setPlan] = useState<Plan | null>(null);
  const [outcome, setOutcome] = useState<Outcome | null>(null);
  const { data, isPlaceholderData, isFetching } = api.useQuery(
    "get",
    "/api/experiments",
    { params: { query: { job_ids: ids.join(), columns: "", limit: MAX_SELECTED } } },
    { enabled: ids.length > 0, placeholderData: keepPreviousData },
  );
  const runs = data?.runs.filter((run) => has(run.job_id)) ?? [];
  const own = runs.filter((run) => may(caller, "submit", run.project));

  const isMissingSome = data !== undefined && !isPlaceholderData && !isFetching && runs.length < ids.length;
  const dropRemoved = useEffectEvent(() =>
    set(
      ids.filter((id) => !runs.some((run) => run.job_id === id)),
      false,
    ),
  );
  useEffect(() => {
    if (isMissingSome) dropRemoved();
  }, [isMissingSome]);

  return (
    <>
      {ids.length > 0 && (
        <section className={styles.bar} aria-label="Selected runs">
          <strong className="nowrap">
            {ids.length} selected{ids.length === MAX_SELECTED && " (the most)"}
          </strong>
          <button
            type="button"
            className="primary"
            disabled={ids.length < 2 || ids.length > MAX_COMPARED}
            onClick={() => navigate(to.compare(ids))}
          >
            {ids.length < 2 || ids.length > MAX_COMPARED
              ? `Compare 2 to ${MAX_COMPARED} runs`
              : `Compare ${ids.length} runs`}
          </button>
          {ACTIONS.filter((action) => own.some(action.applies)).map((action) => (
            <button
              key={action.verb}
              type="button"
              className={action.danger ? "danger" : undefined}
              disabled={isPlaceholderData}
              onClick={() => {
                setOutcome(null);
                setPlan({ action, runs: own.filter(action.applies), selected: ids.length });
              }}
            >
              {action.verb}
            </button>
          ))}
          <button type="button" onClick={() => set(ids, false)}>
            Clear
          </button>
        </section>
      )}
      <p role="status" className="unseen">
        {outcome?.failures.length === 0 && `${outcome.action.past} ${plural(outcome.runs.length, "run")}.`}
      </p>
      {plan && <BulkDialog plan={plan} onClose={() => setPlan(null)} onDone={setOutcome} />}
      {outcome && outcome.failures.length > 0 && <Report outcome={outcome} onClose={() => setOutcome(null)} />}
    </>
  );
}
