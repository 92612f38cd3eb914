import { type KeyboardEvent, useCallback, useMemo, useRef, useState } from "react";
import { count, joined, plural } from "@/model/format";
import { timeFormat, zoneAt } from "@/model/times";
import { Empty } from "@/ui/Card";
import { Notice, Problem } from "@/ui/Notice";
import { useAddress } from "@/ui/useAddress";
import { isSettled, type Job, type TabProps } from "../job";
import { type Excerpt, type Line, restartsIn } from "./excerpt";
import { LogLines } from "./LogLines";
import { LogRow } from "./LogRow";
import styles from "./logs.module.css";
import { Restart } from "./Restart";
import { Toolbar } from "./Toolbar";
import { type Source, useLog } from "./useLog";
import { useMatches } from "./useMatches";
import { NOWHERE, shown, type View, viewOf } from "./view";

const fullDate = timeFormat({ dateStyle: "full" });
const NO_LINES: readonly Line[] = [];

const same = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);

function sourceOf(job: Job, view: View, number: number): Source {
  return { jobId: job.job_id, filter: shown(view), place: view.place, number };
}

const isAtEnd = ({ place }: View) => !(place.line || place.at || place.isStart);

export default function LogsTab({ job }: TabProps) {
  const [query, change] = useAddress();
  const view = useMemo(() => viewOf(query), [query]);
  const [source, setSource] = useState(() => sourceOf(job, view, 0));
  const [place, setPlace] = useState(view.place);
  const [isFollowing, setFollowing] = useState(isAtEnd(view));
  const [near, setNear] = useState({ older: false, newer: false });
  const log = useLog(source, { ...near, isFollowing, isDone: isSettled(job) });
  const { excerpt } = log;
  const lines = excerpt?.lines ?? NO_LINES;
  const isOpen = log.source === source;
  const restarts = useMemo(
    () => restartsIn({ lines, hasOlder: excerpt?.hasOlder ?? true }),
    [lines, excerpt?.hasOlder],
  );
  const matches = useMatches(job.job_id, view, (line) => change({ ...NOWHERE, line }, { replace: true }));
  const searchField = useRef<HTMLInputElement>(null);

  const reopen = () => setSource(sourceOf(job, view, source.number + 1));
  const hasNewFilter = !same(source.filter, shown(view));
  if (hasNewFilter || !same(place, view.place)) {
    const isHeld = isAtEnd(view) ? !excerpt?.hasNewer : lines.some((line) => line.id === view.place.line);
    if (hasNewFilter || !isOpen || !isHeld || log.refusal) reopen();
    setPlace(view.place);
    setFollowing(isAtEnd(view));
  }

  const chosen = lines.findIndex((line) => line.id === view.place.line);
  const current = lines[chosen]?.id ?? (isAtEnd(view) ? undefined : (log.target ?? view.place.line));

  function goTo(end: "start" | "end") {
    change({ ...NOWHERE, start: end === "start" ? 1 : null }, { replace: true });
    setFollowing(end === "end");
    if (end === "start" || excerpt?.hasNewer) reopen();
  }

  function choose(index: number) {
    const line = lines[index];
    if (line) change({ ...NOWHERE, line: line.id }, { replace: true });
  }

  function onKey(event: KeyboardEvent, top: number) {
    const at = lines.findIndex((line) => line.id === current);
    const actions: Record<string, () => void> = {
      Home: () => goTo("start"),
      End: () => goTo("end"),
      "/": () => searchField.current?.select(),
      j: () => choose(at < 0 ? top : at + 1),
      k: () => choose(at < 0 ? (isFollowing ? lines.length - 1 : top) : at - 1),
      n: () => matches.step("forward"),
      p: () => matches.step("backward"),
      Enter: () => view.search.text && change({ context: view.inContext ? null : 1 }),
    };
    const action = actions[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Enter" && event.target !== event.currentTarget) return;
    event.preventDefault();
    action();
  }

  function row(line: Line, index: number) {
    const before = lines[index - 1];
    const isNewDay = before ? new Date(before.at).getDate() !== new Date(line.at).getDate() : !excerpt?.hasOlder;
    return (
      <>
        {isNewDay && <p className={styles.day}>{`${fullDate(line.at)} · ${zoneAt(line.at)}`}</p>}
        {line.follows_gap && <p className={styles.day}>Lines before this one are not in the report</p>}
        {restarts.has(line.id) && <Restart job={job} generation={line.generation} />}
        <LogRow line={line} address={addressOf(query, line)} {...view.search} isCurrent={line.id === current} />
      </>
    );
  }

  const isLoading = !isOpen || Boolean((near.older && excerpt?.hasOlder) || (near.newer && excerpt?.hasNewer));
  const isBusy = isLoading && !log.error;
  const isFiltered = Boolean(log.source?.filter.text);
  return (
    <section className={styles.log} aria-label="Log">
      <Toolbar job={job} view={view} searchRef={searchField} time={lines.at(chosen)?.at} onStep={matches.step} />
      <Problem error={log.error} />
      {log.refusal && <Notice>{log.refusal} The newest lines are shown instead.</Notice>}
      <LogLines
        opening={log.source?.number}
        opensAtEnd={Boolean(log.refusal)}
        lines={lines}
        current={current}
        isFollowing={isFollowing}
        endsNow={!excerpt?.hasNewer}
        wraps={view.wraps}
        isBusy={isBusy}
        row={row}
        onNear={useCallback((older, newer) => setNear({ older, newer }), [])}
        onFollow={setFollowing}
        onKey={onKey}
      >
        <Empty>{isLoading ? (source.filter.text ? "Searching…" : "Loading…") : whyEmpty(job, view, excerpt)}</Empty>
      </LogLines>
      <div className={`row small soft ${styles.foot}`}>
        <span aria-live="polite">
          {matches.note || (excerpt && isFiltered && (isBusy ? "Searching…" : found(excerpt)))}
        </span>
        <span>{excerpt && size(excerpt)}</span>
        <span className="grow" />
        <span className={styles.keys}>
          <kbd>/</kbd> search <kbd>P</kbd> <kbd>N</kbd> matches <kbd>K</kbd> <kbd>J</kbd> lines
        </span>
        <button type="button" onClick={() => goTo("start")}>
          Start
        </button>
        {isSettled(job) ? (
          <button type="button" onClick={() => goTo("end")}>
            End
          </button>
        ) : (
          <button
            type="button"
            aria-pressed={isFollowing}
            onClick={() => (isFollowing ? setFollowing(false) : goTo("end"))}
          >
            Follow
          </button>
        )}
      </div>
    </section>
  );
}

/** Return the URL that shows a log line in the context of its surrounding lines. */
function addressOf(query: URLSearchParams, line: Line): string {
  const next = new URLSearchParams([...query].filter(([name]) => !Object.hasOwn(NOWHERE, name)));
  next.set("line", line.id);
  if (next.has("q")) next.set("context", "1");
  return `?${next}`;
}

function found({ lines, hasOlder, hasNewer }: Excerpt): string {
  const matches = `${count(lines.length)} matching ${lines.length === 1 ? "line" : "lines"}`;
  return hasOlder || hasNewer ? `${matches} so far; scroll for more` : matches;
}

function size({ latest }: Excerpt): string {
  const dropped = latest.dropped_lines ? `at least ${plural(latest.dropped_lines, "older line")}` : "older lines";
  return joined(
    `${plural(latest.kept_lines, "line")} in the log`,
    !latest.complete && `${dropped} dropped to save space`,
  );
}

function whyEmpty(job: Job, view: View, excerpt: Excerpt | undefined): string {
  const who = view.rank === undefined ? "The job" : `Rank ${view.rank}`;
  if (excerpt?.latest.kept_lines) return "No line contains this text. It is taken as typed, not as a pattern.";
  if (excerpt && !excerpt.latest.complete) return "This log was dropped to save space.";
  return isSettled(job) ? `${who} wrote no output.` : `${who} has written no output yet. It appears here as it comes.`;
}
