import { keepPreviousData, useMutation } from "@tanstack/react-query";
import { Link } from "react-router";
import { api, dataOf, http } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { plural } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Problem } from "@/ui/Notice";
import { Pill } from "@/ui/Status";
import { saveCsv } from "@/ui/saveFile";
import { type Column, Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import styles from "../admin.module.css";
import { AuditFilters } from "./AuditFilters";
import { type AuditRecord, csvOf, FILTERS, filtersOf } from "./records";

const REFRESH_MS = 10_000;
const PAGE = 50;
const EXPORT_PAGE = 1000;
const JOB_ID = /^job-[\w-]+$/;

const COLUMNS: readonly Column<AuditRecord>[] = [
  { heading: "Action", cell: ({ action }) => <span className="nowrap">{action}</span> },
  {
    heading: "Who",
    kind: "text",
    cell: ({ who, token_id }) => <span title={token_id && `token ${token_id}`}>{who}</span>,
  },
  { heading: "When", cell: ({ at }) => <Time at={at} /> },
  { heading: "Project", cell: ({ project }) => project },
  {
    heading: "Target",
    kind: "text",
    cell: ({ target }) => (
      <span className="mono">
        {JOB_ID.test(target) ? (
          <Link className="nowrap" to={to.job(target)}>
            {target}
          </Link>
        ) : (
          target
        )}
      </span>
    ),
  },
  { heading: "Outcome", cell: ({ outcome }) => <Pill tone={outcome === "ok" ? "ok" : "bad"}>{outcome}</Pill> },
  { heading: "From", cell: ({ address }) => <span className="soft">{address}</span> },
];

export function AuditTab() {
  const [address, change] = useAddress();
  const filters = filtersOf(address);
  const cursor = address.get("cursor") ?? undefined;
  const isFiltered = FILTERS.some((name) => address.has(name));
  const query = api.useQuery(
    "get",
    "/api/audit",
    { params: { query: { ...filters, cursor, limit: PAGE } } },
    { ...every(!cursor && REFRESH_MS), placeholderData: keepPreviousData },
  );
  const pageAfter = (cursor?: string) =>
    dataOf(http.GET("/api/audit", { params: { query: { ...filters, cursor, limit: EXPORT_PAGE } } }));
  const exporting = useMutation({ mutationFn: async () => saveCsv("audit.csv", await csvOf(pageAfter)) });

  function turnTo(cursor: string | null) {
    change({ cursor });
    scrollTo(0, 0);
  }
  const controls = (
    <>
      {(isFiltered || cursor) && (
        <Link className="button" to="/admin/audit">
          Reset
        </Link>
      )}
      <button type="button" onClick={() => exporting.isPending || exporting.mutate()}>
        {exporting.isPending ? "Exporting…" : "Export CSV"}
      </button>
    </>
  );
  return (
    <Card title="Who changed what" controls={controls}>
      <AuditFilters records={query.data?.records ?? []} />
      <Problem error={exporting.error} />
      <Loaded query={query}>
        {({ records, next_cursor }) =>
          records.length ? (
            <>
              <Table
                label="Audit trail"
                columns={COLUMNS}
                rows={records}
                keyOf={(one) => `${one.index} ${one.project}`}
              />
              <div className={`pad row ${styles.footer}`}>
                <span className="small soft grow" role="status">
                  {plural(records.length, "record")}, newest first. The oldest of frequent actions are not kept.
                </span>
                <button type="button" disabled={!cursor} onClick={() => turnTo(null)}>
                  Newest
                </button>
                <button type="button" disabled={!next_cursor} onClick={() => turnTo(next_cursor)}>
                  Older
                </button>
              </div>
            </>
          ) : (
            <Empty>
              {isFiltered
                ? "No record matches. Filters compare whole values, not parts of them."
                : "Each change that somebody asks for will be listed here."}
            </Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
