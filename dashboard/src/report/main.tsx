// The file that `distroml report` writes: the job's page, with the answers in the file in place of a node.

import "@/ui/theme.css";
import { replaceNode } from "@/api/transport";
import { Recording } from "@/demo/recording";
import { respond } from "@/demo/respond";
import { setLauncherHosts } from "@/model/setting";
import { mount } from "@/shell/mount";
import { type Contents, runsOf } from "./contents";
import { Report } from "./Report";

const contents: Contents = JSON.parse(document.getElementById("contents")?.textContent ?? "");
const runs = runsOf(contents);
const recording = new Recording(Object.assign({}, ...runs.map(({ responses }) => responses)));

replaceNode((request) => respond(recording, request));
setLauncherHosts((jobId) => runs.find((run) => run.job_id === jobId)?.hosts[0] ?? "");
mount(<Report runs={runs} licenses={contents.licenses} />);
