import { keepPreviousData } from "@tanstack/react-query";
import { Fragment, useState } from "react";
import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { isFinal } from "@/api/errors";
import { onNode } from "@/api/location";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { worksOnDataset } from "@/model/datasetJobs";
import { bytes, plural } from "@/model/format";
import { isDone } from "@/model/statuses";
import { may, useCaller } from "@/session/caller";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Notice, Problem } from "@/ui/Notice";
import { type Column, Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import type { Job, TabProps } from "../job";
import { Unstored } from "../story/Unstored";
import styles from "./files.module.css";

type File = Schema["JobFile"];

const PAGE = 200;
const FILES_MS = 5000;
const SET_ASIDE = ".set-aside";

const folderLink = (path: string) => ({ search: path && String(new URLSearchParams({ path })) });

export default function FilesTab({ job }: TabProps) {
  if (job.spec.script)
    return (
      <>
        <Unstored job={job} />
        <Files job={job} />
      </>
    );
  return (
    <Card title="Files">
      <Empty>
        Only scripts write files. This job's state is in its{" "}
        <Link to={`${to.job(job.job_id)}/checkpoints`}>checkpoints</Link>.
      </Empty>
    </Card>
  );
}

function Files({ job }: TabProps) {
  const [address, change] = useAddress();
  const [path = "", search = "", cursor = ""] = ["path", "search", "cursor"].map((name) => address.get(name) ?? "");
  const mayContinue = may(useCaller(), "submit", job.project) && isDone(job) && job.has_files && !worksOnDataset(job);
  const query = api.useQuery(
    "get",
    "/api/jobs/{job_id}/files",
    { params: { path: { job_id: job.job_id }, query: { path, search, cursor, folders: !search, limit: PAGE } } },
    // Keep polling after the job ends: its last files may be listed only later.
    { ...every(FILES_MS), placeholderData: keepPreviousData },
  );
  const controls = (
    <>
      <SearchBox
        key={path}
        initial={search}
        onChange={(text) => change({ search: text, cursor: null }, { replace: true })}
      />
      {mayContinue && (
        <Link className="button" to={to.submit({ job: job.job_id })}>
          Continue from these files
        </Link>
      )}
    </>
  );
  return (
    <Card title="Files" controls={controls}>
      {query.data && !isFinal(query.error) && <Problem error={query.error} />}
      <div className={`row ${styles.bar}`}>
        <Breadcrumbs path={path} />
        <span className="grow" />
        <span className="small soft" role="status">
          {query.data && `${plural(query.data.total_files, "file")}, ${bytes(query.data.size_bytes)}`}
        </span>
      </div>
      <Loaded query={query}>
        {({ files, next_cursor: next, set_aside: setAside = [] }) => (
          <>
            {path.split("/")[0] === SET_ASIDE && (
              <Notice tone="idle">Restarts took these files back. They are ordered by generation and node.</Notice>
            )}
            {files.length ? (
              <Table label="Files" columns={columnsOf(job, path)} rows={files} keyOf={(file) => file.path} />
            ) : (
              <Empty>{whyNone(job, path, search, cursor)}</Empty>
            )}
            {(cursor || next || setAside.length > 0) && (
              <div className={`row ${styles.bar} ${styles.foot}`}>
                {setAside.length > 0 && (
                  <p className="soft">
                    Restarts took back {setAside.length === PAGE && "at least "}
                    {plural(setAside.length, "file")}: <Link to={folderLink(SET_ASIDE)}>show what was set aside</Link>.
                  </p>
                )}
                <span className="grow" />
                {(cursor || next) && (
                  <>
                    <button type="button" disabled={!cursor} onClick={() => change({ cursor: null })}>
                      First page
                    </button>
                    <button type="button" disabled={!next} onClick={() => change({ cursor: next })}>
                      Next {PAGE}
                    </button>
                  </>
                )}
              </div>
            )}
          </>
        )}
      </Loaded>
    </Card>
  );
}

/** The file search input. Typed text is local state, since the URL updates too late to keep the cursor in place. */
function SearchBox({ initial, onChange }: { initial: string; onChange(text: string): void }) {
  const [typed, setTyped] = useState<string | null>(null);
  return (
    <input
      type="search"
      aria-label="Search files"
      placeholder="Search paths"
      value={typed ?? initial}
      onBlur={() => setTyped(null)}
      onChange={({ target }) => {
        setTyped(target.value);
        onChange(target.value);
      }}
    />
  );
}

function Breadcrumbs({ path }: { path: string }) {
  const parts = path.split("/").filter(Boolean);
  const folders = ["", ...parts.map((_, i) => parts.slice(0, i + 1).join("/"))];
  return (
    <nav aria-label="Folder" className={styles.folders}>
      {folders.map((folder, i) => {
        const name = parts[i - 1] ?? "All files";
        return (
          <Fragment key={folder}>
            {i > 0 && <span className="soft"> / </span>}
            {i < parts.length ? <Link to={folderLink(folder)}>{name}</Link> : <b aria-current="location">{name}</b>}
          </Fragment>
        );
      })}
    </nav>
  );
}

function whyNone(job: Job, path: string, search: string, cursor: string): string {
  if (cursor) return "There are no more files.";
  if (search) return `No path ${path ? "in this folder " : ""}contains “${search}”.`;
  if (path) return "This folder is empty, or no longer there.";
  return isDone(job) ? "The script left no files." : "Files appear when the script has finished writing them.";
}

function columnsOf(job: Job, folder: string): Column<File>[] {
  function nameOf({ path, type, link, contains }: File) {
    const name = folder && path.startsWith(`${folder}/`) ? path.slice(folder.length + 1) : path;
    if (type === "link") return `${name} → ${link}`;
    if (type === "directory") {
      return (
        <>
          <Link to={folderLink(path)}>{name}/</Link>{" "}
          <span className="soft nowrap">{contains ? plural(contains, "file") : "empty"}</span>
        </>
      );
    }
    return (
      <a download href={onNode(`/api/jobs/${job.job_id}/files/${path.split("/").map(encodeURIComponent).join("/")}`)}>
        {name}
      </a>
    );
  }
  return [
    { heading: "Path", kind: "text", cell: (file) => <span className="mono">{nameOf(file)}</span> },
    { heading: "Size", kind: "number", cell: (file) => (file.type === "link" ? "–" : bytes(file.size_bytes)) },
    {
      heading: "Written",
      kind: "number",
      cell: (file) => (
        <span className="soft">
          <Time at={file.modified_at} />
        </span>
      ),
    },
  ];
}
