// Chooses the page by the address and by who is signed in.
//
// A page is a function that fills `root`. All that it starts ends with `signal`.

import { messageOf, poll } from "./api.js";
import { byId, el } from "./dom.js";
import { dialog } from "./forms.js";
import { clearHeader, header } from "./header.js";
import { clusterPage } from "./page-cluster.js";
import { comparePage } from "./page-compare.js";
import { datasetPage } from "./page-dataset.js";
import { datasetsPage } from "./page-datasets.js";
import { jobPage } from "./page-job.js";
import { projectsPage } from "./page-projects.js";
import { signInPage } from "./page-sign-in.js";
import { signOut, whoAmI } from "./session.js";
import { problem, setConnection, setTitle } from "./widgets.js";

const SESSION_MS = 30_000;
const SESSION_ENDED = "Your session has ended: it has expired, or its token was revoked.";

const root = byId("main");
const startProblem = root.appendChild(el("div")); // goes when the first page comes
/** Undefined until the node has responded; null if it asks for a token. */
let caller;
let page = new AbortController();

function showPage(notice) {
  if (caller === undefined) return;
  page.abort();
  page = new AbortController();
  root.replaceChildren();
  root.focus();
  scrollTo(0, 0);
  setTitle();
  setConnection("", null);
  if (caller === null) {
    clearHeader();
    signInPage(root, notice, checkSession);
    return;
  }
  const [path, query] = (location.hash.slice(1) || "/").split("?");
  const context = { root, caller, signal: page.signal, query: new URLSearchParams(query) };
  const jobId = path.match(/^\/jobs\/([\w-]{1,63})$/)?.[1];
  const reference = path.replace("%40", "@").match(/^\/datasets\/(\w[\w.-]{0,62}(?:@\d{1,10})?)$/)?.[1];
  header(context, path, leave);
  if (jobId) jobPage(context, jobId);
  else if (reference) datasetPage(context, reference);
  else if (path === "/datasets") datasetsPage(context);
  else if (path === "/compare") comparePage(context);
  else if (path === "/projects") projectsPage(context);
  else clusterPage(context);
}

async function leave() {
  try {
    await signOut();
    caller = null;
    showPage();
  } catch (error) {
    dialog({ title: "You are still signed in", content: problem(messageOf(error)), confirm: "Try again", done: leave });
  }
}

/** Also notices what another tab has done, since all tabs share the cookie. */
async function loadSession() {
  const before = caller;
  const found = await whoAmI();
  if (caller !== before || JSON.stringify(found) === JSON.stringify(caller)) return;
  caller = found;
  showPage(before?.accounts && SESSION_ENDED);
}

const checkSession = poll(loadSession, {
  signal: new AbortController().signal,
  problemBox: startProblem,
  everyMs: SESSION_MS,
});
addEventListener("unauthorized", checkSession);
addEventListener("hashchange", () => showPage());
byId("skip").addEventListener("click", () => root.focus());
