import { useEffect, useMemo, useRef } from "react";
import { api, type Schema } from "@/api/client";
import { isFinal } from "@/api/errors";
import { every, POLL_MS } from "@/api/queries";
import { count, joined } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Problem } from "@/ui/Notice";
import { Page } from "@/ui/Page";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import { HeatMap } from "./HeatMap";
import { NodeTable } from "./NodeTable";
import { byMeasure, chosen, type Host, hostsOf, isGone, isTroubled, MEASURES, matches } from "./nodes";
import styles from "./nodes.module.css";

/** The node count from which the page shows a heat map and polls less often. */
const MANY = 50;
const MANY_NODES_MS = 10_000;
/** The poll interval for the GPUs of a large cluster. The response for 500 nodes is 1.5 MB. */
const MANY_GPUS_MS = 30_000;
const PAGE_SIZE = 25;
const FILTERS = [
  ["all", "All"],
  ["problems", "With problems"],
  ["down", "Down"],
] as const;
const PASSES = { all: () => true, problems: isTroubled, down: ({ node }: Host) => isGone(node) };
const ORDERS = [["name", "Name"], ...MEASURES] as const;

const paceFor = (list: Schema["NodeList"] | undefined, ifManyMs: number) =>
  every(list && list.nodes.length >= MANY ? ifManyMs : POLL_MS);

export default function NodesPage() {
  const nodes = api.useQuery(
    "get",
    "/api/cluster/nodes",
    {},
    { refetchInterval: (query) => paceFor(query.state.data, MANY_NODES_MS).refetchInterval(query) },
  );
  const gpus = api.useQuery("get", "/api/cluster/gpus", {}, paceFor(nodes.data, MANY_GPUS_MS));
  const hosts = useMemo(() => nodes.data && hostsOf(nodes.data.nodes, gpus.data), [nodes.data, gpus.data]);
  return (
    <Page title="Nodes" badge={hosts && <span className="soft">{tally(hosts)}</span>}>
      <Problem error={!nodes.error && (isFinal(gpus.error) || !gpus.data) && gpus.error} />
      <Loaded query={{ data: hosts, error: nodes.error }}>{(all) => <Hosts all={all} />}</Loaded>
    </Page>
  );
}

function tally(hosts: readonly Host[]): string {
  const counts = ["ALIVE", "DRAINING", "LOST", "LEFT"].map((status) => {
    const found = hosts.filter(({ node }) => node.status === status).length;
    return found && `${count(found)} ${status.toLowerCase()}`;
  });
  return joined(...counts);
}

function Hosts({ all }: { all: readonly Host[] }) {
  const [query, change] = useAddress();
  const search = query.get("q") ?? "";
  const filter = chosen(FILTERS, query.get("show"));
  const order = chosen(ORDERS, query.get("sort"));
  const found = all.filter((host) => PASSES[filter](host) && matches(host, search));
  const pages = Math.ceil(found.length / PAGE_SIZE);
  const page = Math.max(1, Math.min(pages, Math.trunc(Number(query.get("page"))) || 1));
  const first = (page - 1) * PAGE_SIZE;
  const shown = (order === "name" ? found : byMeasure(found, order)).slice(first, first + PAGE_SIZE);
  return (
    <>
      <div className="row">
        <Search value={search} onChange={(q) => change({ q, page: null }, { replace: true })} />
        <Choice
          label="Which nodes"
          options={FILTERS}
          value={filter}
          onChange={(show) => change({ show, page: null })}
        />
      </div>
      {all.length >= MANY && found.length > 0 && <HeatMap hosts={found} />}
      <Card
        title={found.length === all.length ? "All nodes" : `${count(found.length)} of ${count(all.length)} nodes`}
        controls={
          <label className="row soft">
            Sort by
            <select value={order} onChange={(event) => change({ sort: event.target.value, page: null })}>
              {ORDERS.map(([value, name]) => (
                <option key={value} value={value}>
                  {name}
                </option>
              ))}
            </select>
          </label>
        }
      >
        {found.length ? (
          <NodeTable hosts={shown} withGpus={all.some(({ node, gpus }) => node.gpus || gpus.length)} />
        ) : (
          <Empty>
            {all.length ? "No node matches. Change the search or the filter." : "No node has registered yet."}
          </Empty>
        )}
        {pages > 1 && (
          <div className={`${styles.footer} row pad`}>
            <span className="soft grow" role="status">
              {count(first + 1)} to {count(first + shown.length)} of {count(found.length)}
            </span>
            <button type="button" disabled={page === 1} onClick={() => change({ page: page - 1 })}>
              Previous
            </button>
            <button type="button" disabled={page === pages} onClick={() => change({ page: page + 1 })}>
              Next
            </button>
          </div>
        )}
      </Card>
    </>
  );
}

/** The node search input. The URL lags behind typing, so `value` sets the text only while the input has no focus. */
function Search({ value, onChange }: { value: string; onChange(value: string): void }) {
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (input.current && input.current !== document.activeElement) input.current.value = value;
  }, [value]);
  return (
    <input
      ref={input}
      className={styles.search}
      type="search"
      aria-label="Search nodes"
      placeholder="Name, label, GPU or status"
      onChange={(event) => onChange(event.target.value)}
    />
  );
}
