import { keepPreviousData } from "@tanstack/react-query";
import { Link } from "react-router";
import { api } from "@/api/client";
import { ApiError, isFinal } from "@/api/errors";
import { useChanges } from "@/api/useChanges";
import { to } from "@/model/addresses";
import { plural } from "@/model/format";
import { maySomewhere, useCaller } from "@/session/caller";
import { Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { ColumnsButton } from "./ColumnsButton";
import { ExportButton } from "./ExportButton";
import { GroupBy, GroupTable } from "./Groups";
import { Pager } from "./Pager";
import { RunTable } from "./RunTable";
import styles from "./runs.module.css";
import { ViewLinks, ViewsButton } from "./SavedViews";
import { SelectionBar } from "./SelectionBar";
import { Filters, Scope } from "./Toolbar";
import table from "./table.module.css";
import { useView } from "./useView";
import { apiColumns, isFiltered, PAGE_SIZE, rowColumns, UNFILTERED } from "./view";

const NAMES_MS = 60_000;

export default function RunsPage() {
  const caller = useCaller();
  const { view, choice } = useView();
  const page = {
    ...choice,
    limit: PAGE_SIZE,
    offset: (view.page - 1) * PAGE_SIZE,
  };
  const runs = api.useQuery(
    "get",
    "/api/experiments",
    { params: { query: { ...page, columns: rowColumns(view.columns) } } },
    { enabled: !view.by, placeholderData: keepPreviousData },
  );
  const groups = api.useQuery(
    "get",
    "/api/experiments/groups",
    { params: { query: { ...page, columns: apiColumns(view.columns).join(), by: view.by } } },
    { enabled: Boolean(view.by), placeholderData: keepPreviousData },
  );
  useChanges("/api/experiments", "/api/experiments/groups");

  const { error, isPending, isPlaceholderData } = view.by ? groups : runs;
  // Fetch the field names after the rows, since the node reads every job to list them.
  const names = api.useQuery(
    "get",
    "/api/experiments/names",
    { params: { query: { project: choice.project } } },
    { enabled: !isPending, staleTime: NAMES_MS },
  );
  const filterError = error instanceof ApiError && error.field === "filter" ? error : null;
  const total = isFinal(error) ? undefined : view.by ? groups.data?.runs : runs.data?.total;
  const maySubmit = maySomewhere(caller, "submit");

  return (
    <Page
      title="Runs"
      actions={
        <>
          <ViewsButton />
          <ExportButton total={total} />
          {maySubmit && (
            <Link className="button primary" to={to.submit()}>
              Submit a job
            </Link>
          )}
        </>
      }
    >
      <ViewLinks />
      <section className={styles.card} aria-label="Table of runs">
        <Filters names={names.data} error={filterError} onFocus={() => names.isStale && void names.refetch()} />
        <div className={styles.tools}>
          <Scope />
          <span className="grow" />
          <span role="status" className="soft nowrap">
            {total !== undefined && plural(total, "run")}
          </span>
          <GroupBy names={names.data} />
          <ColumnsButton names={names} />
        </div>
        <SelectionBar />
        <div className={table.table} aria-busy={isPlaceholderData}>
          {filterError ? (
            <Empty>Correct the filter to see runs.</Empty>
          ) : total === 0 ? (
            <NoRuns maySubmit={maySubmit} />
          ) : view.by ? (
            <Loaded query={groups}>
              {(found) => (
                <>
                  <GroupTable groups={found.groups} isCurrent={!isPlaceholderData} />
                  <p className={table.foot}>A group shows the mean of its runs, and sorts by it.</p>
                  <Pager total={found.total} noun="group" isCurrent={!isPlaceholderData} />
                </>
              )}
            </Loaded>
          ) : (
            <Loaded query={runs}>
              {(found) => (
                <>
                  <RunTable runs={found.runs} />
                  <Pager total={found.total} noun="run" isCurrent={!isPlaceholderData} />
                </>
              )}
            </Loaded>
          )}
          {isFinal(error) && !filterError && (
            <Empty>
              <Link to={to.runs({ columns: null })}>Show all runs</Link>
            </Empty>
          )}
        </div>
      </section>
    </Page>
  );
}

function NoRuns({ maySubmit }: { maySubmit: boolean }) {
  const { view, show } = useView();
  if (isFiltered(view)) {
    return (
      <Empty>
        No run matches.{" "}
        <button type="button" onClick={() => show(UNFILTERED)}>
          Clear filters
        </button>
      </Empty>
    );
  }
  return (
    <Empty>
      No jobs yet{view.project && ` in ${view.project}`}.
      {maySubmit && (
        <>
          {" "}
          Submit one: <code>distroml submit -- python train.py</code>
        </>
      )}
    </Empty>
  );
}
