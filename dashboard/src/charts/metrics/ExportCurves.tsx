import { dataOf, http } from "@/api/client";
import type { Cell } from "@/model/csv";
import { count, plural } from "@/model/format";
import { Action } from "@/ui/Dialog";
import { saveCsv } from "@/ui/saveFile";
import type { Range } from "../line";
import { curveOf } from "./model/curve";
import { PAGE_POINTS, unthinned } from "./model/unthinned";
import { useSetting } from "./setting";

/** The row limit of an export, about as many rows as a spreadsheet can open. */
const MAX_ROWS = 1_000_000;
const NAMES_PER_REQUEST = 16;

/** A job, or one of its ranks. */
interface Origin {
  job_id: string;
  name: string;
  rank?: number;
}

async function read({ job_id, rank }: Origin, name: string[], steps: Range | null) {
  const query = {
    name,
    rank: rank === undefined ? [] : [rank],
    from_step: steps?.[0],
    to_step: steps?.[1],
    max_points: PAGE_POINTS,
    times: true,
  };
  return (await dataOf(http.GET("/api/jobs/{job_id}/metrics", { params: { path: { job_id }, query } }))).series;
}

async function rowsOf(origins: readonly Origin[], names: readonly string[], steps: Range | null): Promise<Cell[][]> {
  const rows: Cell[][] = [["job", "name", "rank", "metric", "step", "time", "value"]];
  for (const origin of origins) {
    for (let i = 0; i < names.length; i += NAMES_PER_REQUEST) {
      for (const series of await read(origin, names.slice(i, i + NAMES_PER_REQUEST), steps)) {
        if (rows.length + series.total > MAX_ROWS) {
          throw new Error(
            `That is more than ${count(MAX_ROWS)} rows. Search for fewer metrics, or zoom into fewer steps.`,
          );
        }
        const again = async (part: Range) => (await read(origin, [series.name], part))[0] ?? { ...series, steps: [] };
        for await (const part of unthinned(series, again)) {
          for (const { step, time, value } of curveOf(part, "", 0).points) {
            rows.push([origin.job_id, origin.name, origin.rank, series.name, step, new Date(time).toJSON(), value]);
          }
        }
      }
    }
  }
  return rows;
}

export function ExportCurves({
  file,
  origins,
  names,
}: {
  file: string;
  origins: readonly Origin[];
  names: readonly string[];
}) {
  const { view } = useSetting();
  const steps: Range | null =
    view.axis === "step" && view.range ? [Math.ceil(view.range[0]), Math.floor(view.range[1])] : null;
  return (
    <Action
      label="Export"
      title="Export curves"
      confirm="Download CSV"
      disabled={!names.length || !origins.length}
      submit={async () => saveCsv(`${file}.csv`, await rowsOf(origins, names, steps))}
    >
      <p>
        A row for each value of {names.length === 1 ? names[0] : plural(names.length, "metric")}
        {steps && ` from step ${count(steps[0])} to ${count(steps[1])}`}, neither thinned nor smoothed.
      </p>
    </Action>
  );
}
