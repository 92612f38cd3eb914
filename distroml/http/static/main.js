/* One page, no dependencies. Text only ever enters through textContent, and through `clean`. */
const $ = (id) => document.getElementById(id);
const SVG = "http://www.w3.org/2000/svg";
const LIMITS = { logLines: 1000, points: 3000, files: 200, filesMs: 5000, pollMs: 2000, summaryMs: 5000, refetchMs: 300, retryMs: 1000, retryMostMs: 15000 };
const TONE = { QUEUED: "", STARTING: "go", RUNNING: "go", CHECKPOINTING: "go", RECOVERING: "warn live", STOPPING: "warn live",
  COMPLETED: "ok", FAILED: "bad", CANCELLED: "", STOPPED: "", ALIVE: "ok", DRAINING: "warn", LOST: "bad", LEFT: "" };
const ACTIVE = ["QUEUED", "STARTING", "RUNNING", "CHECKPOINTING", "RECOVERING", "STOPPING"];
const DONE = ["COMPLETED", "FAILED", "CANCELLED"];
const WAITS = ["QUEUED", "RECOVERING"];
/* How it ended, such as STOPPED, or its status while it is active. */
const standing = (job) => job.outcome ?? job.status;

/* --- text that others wrote --- */
const STEERS = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f\ufff9-\ufffb]/g;
const SEQUENCE = /(?:\x1b\[|\x9b)[0-?]*[ -\/]*[@-~]|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f]).*?(?:\x07|\x1b\\|\x9c)|\x1b[ -\/]+[0-~]|\x1b[0-OQ-WYZ\\`-~]/g;
/* Without control characters, nor those that change the order in which others are shown. */
const clean = (text) => String(text).replace(STEERS, "\ufffd");
/* A line for terminals: the last state of a progress bar, without colours and cursor movements. */
const logged = (line) => (line.split("\r").findLast(Boolean) ?? "").replace(SEQUENCE, "");

/* --- making elements --- */
function el(tag, attributes = {}, ...children) {
  const svg = ["svg", "path", "line", "circle", "text", "g"].includes(tag);
  const made = svg ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("aria-")) { made.setAttribute(name, clean(value)); continue; }
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (name === "width%") made.style.width = `${value}%`;
    else made.setAttribute(name, value === true ? "" : clean(value));
  }
  made.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined).map((child) => child instanceof Node ? child : clean(child)));
  return made;
}
/* Shows `children` in `box`; what is the same stays untouched, so that clicks and focus survive a refresh. */
function swap(box, ...children) {
  const fresh = el("div", {}, children);
  if (box.innerHTML === fresh.innerHTML) return;
  const focused = box.contains(document.activeElement) ? document.activeElement : null;
  const mark = (one) => one.getAttribute("href") ?? one.textContent;
  box.replaceChildren(...fresh.childNodes);
  if (focused) [...box.querySelectorAll("a, button, summary, pre")].find((one) => mark(one) === mark(focused))?.focus();
}
const pill = (status, tone = TONE[status] ?? "") => el("span", { class: `pill ${tone}` }, status.toLowerCase());
const nothing = (text) => el("div", { class: "empty" }, text);
function card(title, extra, ...body) {
  return el("section", { class: "card" }, el("div", { class: "head" }, el("h2", {}, title), el("span", { class: "grow" }), extra), ...body);
}
function table(label, columns, rows) {
  return el("div", { class: "scroll" }, el("table", { "aria-label": label },
    el("thead", {}, el("tr", {}, columns.map(([name, side]) => el("th", { scope: "col", class: side }, name)))), el("tbody", {}, rows)));
}

/* --- numbers for people --- */
/* JSON has null for NaN and infinities, and names them beside: here they are numbers again. */
const revive = (values, names) => {
  for (const [name, which] of Object.entries(typeof names === "object" ? names ?? {} : {})) values[name] = Number(which);
  return values;
};
function revived(job) {
  revive(job.metrics, job.not_finite);
  if (job.result) revive(job.result.metrics, job.result.not_finite);
  return job;
}
const count = (n) => n === null || n === undefined ? "–" : Number(n).toLocaleString("en-US");
function figure(value) {
  if (value === null || value === undefined) return "–";
  if (!Number.isFinite(value)) return Number.isNaN(value) ? "NaN" : value > 0 ? "∞" : "−∞";
  const size = Math.abs(value);
  if (value !== 0 && (size < 0.001 || size >= 1e6)) return Number(value.toPrecision(3)).toExponential();
  return value.toLocaleString("en-US", size >= 100 ? { maximumFractionDigits: size >= 1000 ? 0 : 1 } : { maximumSignificantDigits: 4 });
}
function span(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 59.5) return `${seconds.toFixed(seconds < 9.95 ? 1 : 0)} s`;
  const whole = Math.round(seconds), minutes = Math.floor(whole / 60); /* rounded first: never 60 s beside minutes */
  if (minutes < 60) return `${minutes} min ${whole % 60} s`;
  return minutes < 2880 ? `${Math.floor(minutes / 60)} h ${minutes % 60} min` : `${Math.floor(minutes / 1440)} days`;
}
function bytes(n) {
  if (n === null || n === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let i = 0;
  for (; n >= (i ? 1023.5 : 1024) && i < units.length - 1; i++) n /= 1024;
  return `${n.toFixed(i && n < 100 ? 1 : 0)} ${units[i]}`;
}
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/* The clock of the node that answers, not this machine's: times are compared with it. */
let ahead = 0;
const now = () => Date.now() + ahead;
const ago = (time) => `${span(Math.max(0, (now() - Date.parse(time)) / 1000))} ago`;
const clock = (time) => new Date(time).toLocaleTimeString();
/* A run may be complete before its last step: by early stopping, or since its time was over. */
const percent = (job) => job.status === "COMPLETED" ? 100 : job.total_steps ? Math.min(100, 100 * job.step / job.total_steps) : 0;
const lasted = (job) => job.started_at ? Math.max(0, (job.finished_at ? Date.parse(job.finished_at) : now()) - Date.parse(job.started_at)) / 1000 : null;

/* --- talking to the node --- */
async function api(path, options = {}) {
  const response = await fetch(path, { ...options, signal: AbortSignal.timeout(10000) });
  ahead = (Date.parse(response.headers.get("Date")) || Date.now()) - Date.now();
  const body = response.status === 204 ? null : await response.json();
  if (!response.ok) throw Object.assign(new Error(body.detail ?? response.statusText), { status: response.status });
  return body;
}
const key = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (b) => b.toString(16).padStart(2, "0")).join("");
function linked(state, text) { $("link").className = `pill ${state}`; $("link").textContent = clean(text); }
function ask(title, text, yes) {
  const dialog = $("ask");
  const [no, ok] = dialog.querySelectorAll("button");
  $("ask-title").textContent = title; $("ask-text").textContent = text; ok.textContent = yes;
  return new Promise((resolve) => {
    const close = (answer) => { dialog.close(); resolve(answer); };
    no.onclick = () => close(false); ok.onclick = () => close(true); dialog.oncancel = () => resolve(false);
    dialog.showModal(); no.focus();
  });
}

/* Calls `work` now and then until stopped; rests while the page is hidden, slows down while the node is away. */
function poll(work, ms = LIMITS.pollMs) {
  let timer = 0, stopped = false, wait = ms;
  const turn = async () => {
    clearTimeout(timer);
    if (stopped) return;
    if (!document.hidden) {
      try { await work(); wait = ms; } catch (error) { wait = Math.min(wait * 2, LIMITS.retryMostMs); linked("bad", "node unreachable"); }
    }
    if (!stopped) timer = setTimeout(turn, wait);
  };
  const awake = () => { if (!document.hidden) turn(); };
  document.addEventListener("visibilitychange", awake);
  turn();
  return () => { stopped = true; clearTimeout(timer); document.removeEventListener("visibilitychange", awake); };
}

/* --- the cluster page --- */
function clusterPage(root) {
  let filter = "all";
  const nodes = el("div", { class: "nodes" });
  const list = el("div");
  const choices = [["all", "All"], ["active", "Active"], ["done", "Finished"]];
  const tabs = el("div", { class: "tabs", role: "group", "aria-label": "Which jobs" }, choices.map(([value, label]) =>
    el("button", { "aria-pressed": value === filter, onclick: () => { filter = value; draw(); } }, label)));
  root.replaceChildren(el("h1", {}, "Cluster"), nodes, card("Jobs", tabs, list));
  let jobs = [];
  function draw() {
    [...tabs.children].forEach((tab, i) => tab.setAttribute("aria-pressed", choices[i][0] === filter));
    const shown = jobs.filter((job) => filter === "all" || (filter === "done") === DONE.includes(job.status));
    swap(list, shown.length ? table("Jobs", [["Job"], ["Status"], ["Progress"], ["Step", "r"], ["Loss", "r"], ["Gen.", "r"], ["Restarts", "r"], ["Workers", "r"], ["Created", "r"]],
      shown.map(jobRow)) : nothing(jobs.length ? "None of these right now." : "No jobs yet. Submit one: distroml submit -- python train.py"));
  }
  return poll(async () => {
    const [known, leader, page] = await Promise.all([api("/api/cluster/nodes"), api("/api/cluster/leader"), api("/api/jobs?limit=200")]);
    summary(known.nodes, leader);
    linked(leader.leader ? "ok" : "warn live", `served by ${leader.self}`);
    swap(nodes, known.nodes.map(nodeCard));
    jobs = page.jobs.map(revived);
    draw();
  });
}
function summary(nodes, leader) {
  const alive = nodes.filter((node) => node.status === "ALIVE").length;
  const slots = nodes.filter((node) => node.status === "ALIVE").reduce(([used, all], node) => [used + node.slots_used, all + node.slots], [0, 0]);
  $("summary").textContent = clean(`${alive} of ${nodes.length} nodes alive · ${leader.leader ? `leader ${leader.leader}` : "electing a leader"} · term ${leader.term} · ${slots[0]} of ${slots[1]} slots used`);
}
function nodeCard(node) {
  const tone = node.status === "ALIVE" ? (!node.unfit && (node.connected || node.self) ? "ok" : "warn") : TONE[node.status] || "";
  const slots = Array.from({ length: Math.min(node.slots, 64) }, (_, i) => el("i", { class: i < node.slots_used ? "on" : null }));
  const facts = [node.cpu_percent === null ? null : `CPU ${Math.round(node.cpu_percent)} %`, node.memory_bytes ? `${bytes(node.memory_bytes)}${node.memory_limit_bytes ? ` of ${bytes(node.memory_limit_bytes)}` : ""}` : null,
    node.heartbeat_age_s === null || node.self ? null : `heard ${span(node.heartbeat_age_s)} ago`].filter(Boolean);
  return el("article", { class: "card node" },
    el("div", { class: "top" }, el("span", { class: `dot ${tone}` }), el("h2", {}, node.self ? node.name : el("a", { href: /^https?:/.test(node.http) ? node.http : null, title: "Open this node's dashboard" }, node.name)),
      node.leader ? el("span", { class: "pill go still" }, "leader") : null, el("span", { class: "grow" }), node.status === "ALIVE" ? null : pill(node.status)),
    node.slots ? el("div", { class: "slots", role: "img", "aria-label": `${node.slots_used} of ${node.slots} slots used` }, slots) : el("span", { class: "small soft" }, "runs no workers"),
    el("div", { class: "small soft num" }, `${node.slots ? `${node.slots_used} of ${node.slots} slots · ` : ""}incarnation ${node.incarnation} · log ${count(node.applied_index)}`),
    el("div", { class: "small soft num" }, node.status === "ALIVE" ? facts.join(" · ") || "no report yet" : node.reason),
    node.unfit ? el("div", { class: "small alert" }, `Cannot start workers: ${node.unfit}`) : null);
}
function bar(job, big) {
  const tone = (TONE[job.status] ?? "").split(" ")[0];
  return el("div", { class: `progress ${tone} ${big ? "big" : ""}`, role: "progressbar", "aria-label": "Progress", "aria-valuemin": 0, "aria-valuemax": 100, "aria-valuenow": Math.round(percent(job)) }, el("i", { "width%": percent(job) }));
}
function jobRow(job) {
  const href = `#/jobs/${job.job_id}`;
  return el("tr", { class: "link", onclick: (event) => { if (!event.target.closest("a")) location.hash = href; } },
    el("td", {}, el("a", { href }, el("strong", {}, job.name)), el("div", { class: "small soft mono" }, job.job_id)),
    el("td", { title: job.reason }, pill(standing(job)), WAITS.includes(job.status) ? el("div", { class: "small soft" }, job.reason) : null),
    el("td", {}, bar(job)),
    el("td", { class: "r num nowrap" }, job.total_steps ? `${count(job.step)} / ${count(job.total_steps)}` : count(job.step)),
    el("td", { class: "r num" }, figure(job.metrics.loss)), el("td", { class: "r num" }, job.generation), el("td", { class: "r num" }, job.restarts),
    el("td", { class: "r num" }, job.workers.length || job.spec.resources.workers),
    el("td", { class: "r small soft nowrap", title: job.created_at }, ago(job.created_at)));
}

/* --- a job's page --- */
function jobPage(root, jobId) {
  const path = `/api/jobs/${encodeURIComponent(jobId)}`;
  const view = { job: null, series: new Map(), wholeFrom: new Map(), reachedIn: 0, metric: "loss", names: [], checkpoints: [], incidents: [], files: null, rank: null, lines: 0 };
  const parts = Object.fromEntries(["head", "tiles", "chart", "metrics", "workers", "timeline", "ranks", "rest"].map((name) => [name, el("div")]));
  parts.metrics = el("div", { class: "tabs", role: "group", "aria-label": "Metric" });
  parts.ranks = el("div", { class: "tabs", role: "group", "aria-label": "Rank" });
  parts.log = el("pre", { class: "log", tabindex: 0, role: "log", "aria-label": "Log lines", "aria-live": "off" });
  parts.files = el("div", { class: "files", hidden: true });
  root.replaceChildren(
    el("div", {}, el("a", { href: "#/", class: "soft small" }, "← Cluster")), el("section", { class: "card" }, parts.head, parts.tiles),
    el("div", { class: "two" }, card("Metrics", parts.metrics, el("div", { class: "pad" }, parts.chart)), card("What happened", null, parts.timeline)),
    card("Workers", null, parts.workers), card("Logs", parts.ranks, parts.log), parts.files, parts.rest);
  let stopped = false, socket = null, cursor = "now", attempts = 0, retry = 0, stopPolling = null, ended = false, plain = false;

  /* drawing, at most once per frame */
  const dirty = new Set();
  function draw(...what) {
    if (!dirty.size) requestAnimationFrame(() => { const now = [...dirty]; dirty.clear(); if (!stopped && view.job) now.forEach((name) => drawings[name]()); });
    what.forEach((name) => dirty.add(name));
  }
  const drawings = {
    top() { swap(parts.head, jobHead(view.job, act)); swap(parts.tiles, jobTiles(view.job)); document.title = clean(`${view.job.name} · ${standing(view.job).toLowerCase()} · DistroML`); },
    chart() {
      const names = view.names.length ? view.names : ["loss"];
      if (!names.includes(view.metric)) view.metric = names.includes("loss") ? "loss" : names[0];
      swap(parts.metrics, names.map((name) => el("button", { "aria-pressed": name === view.metric, onclick: () => { view.metric = name; draw("chart"); } }, name)));
      drawChart(parts.chart, view);
    },
    workers() {
      const { script, standby } = view.job.spec;
      swap(parts.workers, view.job.workers.length ? table("Workers", [["Rank"], ["Node"], ["Process", "r"], ["Phase"], ...(script ? [["Standby"]] : []), ["Step", "r"]], view.job.workers.map((worker) =>
        el("tr", {}, el("td", { class: "num" }, worker.rank), el("td", {}, worker.node), el("td", { class: "r mono" }, worker.pid ?? "–"),
          el("td", {}, el("span", { class: `pill ${{ TRAINING: "go still", FAILED: "bad", EXITED: "bad", FINISHED: "ok" }[worker.phase] ?? ""}` }, worker.phase.toLowerCase())),
          script ? el("td", { class: "num nowrap" }, standby ? standbyOf(worker) : "off") : null, el("td", { class: "r num" }, count(worker.step)))))
        : nothing(DONE.includes(view.job.status) ? "The run is over; its workers have ended." : "No workers are assigned."));
    },
    files() {
      const scrolled = parts.files.querySelector(".scroll")?.scrollTop ?? 0;
      parts.files.hidden = false;
      swap(parts.files, filesCard(view.job, view.files, path));
      parts.files.querySelector(".scroll")?.scrollTo({ top: scrolled });
    },
    timeline() { swap(parts.timeline, timeline(view)); },
    rest() { const open = parts.rest.querySelector("details")?.open; parts.rest.replaceChildren(details(view.job)); parts.rest.querySelector("details").open = Boolean(open); },
  };

  /* fetching */
  async function fetchJob() {
    const job = revived(await api(path));
    if (view.job && !DONE.includes(job.status)) job.step = view.job.step; /* moves with the stream */
    else view.reachedIn = job.generation;
    view.job = job;
    draw("top", "workers", "rest", "timeline");
    drawRanks();
    follow(job.workers);
  }
  async function fetchHistory() {
    [view.checkpoints, view.incidents] = (await Promise.all([api(`${path}/checkpoints`), api(`${path}/incidents`)])).map((page) => page.checkpoints ?? page.incidents);
    draw("timeline", "chart");
  }
  async function fetchMetrics() {
    const page = await api(`${path}/metrics?max_points=1500`);
    view.names = page.names;
    for (const one of page.series) {
      view.wholeFrom.set(one.name, one.whole_from_step ?? 0);
      const newest = one.steps.at(-1) ?? 0;
      const later = (view.series.get(one.name) ?? []).filter(([step]) => step > newest);
      view.series.set(one.name, [...one.steps.map((step, i) => [step, one.values[i] ?? Number(one.not_finite?.[step] ?? NaN)]), ...later]);
    }
    draw("chart");
  }
  async function fetchLogs() {
    const page = await api(`${path}/logs?tail=300${view.rank === null ? "" : `&rank=${view.rank}`}`);
    parts.log.replaceChildren(); view.lines = 0;
    page.lines.forEach(addLine);
    if (!page.lines.length) parts.log.textContent = "No output yet.";
  }
  async function fetchFiles() {
    if (!view.job?.spec.script) return;
    view.files = await api(`${path}/files?limit=${LIMITS.files}`).catch((error) => ({ problem: error.message }));
    draw("files");
  }
  const fetchAll = () => Promise.all([fetchJob().then(() => { fetchFiles(); }), fetchHistory(), fetchMetrics()]);
  let soon = 0;
  const refetch = () => { clearTimeout(soon); soon = setTimeout(() => Promise.all([fetchJob(), fetchHistory()]).catch(() => {}), LIMITS.refetchMs); };

  /* logs */
  function drawRanks() {
    const world = view.job.spec.resources.workers;
    if (parts.ranks.childElementCount === Math.min(world, 16) + 1) return;
    const ranks = [null, ...Array.from({ length: Math.min(world, 16) }, (_, i) => i)];
    parts.ranks.replaceChildren(...ranks.map((rank) => el("button", { "aria-pressed": rank === view.rank, onclick: () => {
      view.rank = rank;
      [...parts.ranks.children].forEach((tab, i) => tab.setAttribute("aria-pressed", ranks[i] === rank));
      fetchLogs().catch(() => {});
    } }, rank === null ? "all" : `rank ${rank}`)));
  }
  function addLine(entry) {
    if (view.rank !== null && entry.rank !== view.rank) return;
    if (!view.lines) parts.log.replaceChildren();
    const follow = parts.log.scrollTop + parts.log.clientHeight >= parts.log.scrollHeight - 30;
    parts.log.append(el("div", {}, el("b", {}, `${clock(entry.at)} [${entry.rank}] `), logged(entry.line)));
    if (++view.lines > LIMITS.logLines) { parts.log.firstChild.remove(); view.lines--; }
    if (follow) parts.log.scrollTop = parts.log.scrollHeight;
  }

  /* following */
  /* The step only goes back with the workers of a new generation that has to do some again. */
  function follow(workers) {
    const steps = workers.filter((worker) => worker.phase === "TRAINING").map((worker) => worker.step);
    if (!steps.length || (view.job.generation <= view.reachedIn && Math.max(...steps) < view.job.step)) return;
    Object.assign(view, { reachedIn: view.job.generation }).job.step = Math.max(...steps);
  }
  const receive = {
    state(m) { Object.assign(view.job, { status: m.status, outcome: m.outcome, reason: m.reason, generation: m.generation }); draw("top"); refetch(); },
    metric(m) {
      if (m.generation < view.reachedIn) return; /* of a node that was away */
      const { type, step, epoch, generation, rank, at, cursor: _, not_finite: names, ...values } = m;
      if (typeof names === "number") values.not_finite = names; /* a metric of the user's own */
      for (const [name, value] of Object.entries(revive(values, names))) {
        if (!view.series.has(name)) { view.series.set(name, []); view.names = [...view.names, name].sort(); }
        const points = view.series.get(name);
        while (points.length && points.at(-1)[0] >= step) points.pop(); /* steps done again after a recovery */
        points.push([step, value]);
        if (points.length > LIMITS.points) view.series.set(name, points.filter((_, i) => i % 2 === 0 || i > points.length - 500));
        if (step >= view.job.step) view.job.metrics[name] = value;
      }
      if (step >= view.job.step) { Object.assign(view.job, { step, epoch }); view.reachedIn = generation; }
      draw("top", "chart");
    },
    log: addLine,
    checkpoint: refetch,
    resource(m) { Object.assign(view.job, { workers: m.workers, total_steps: m.total_steps, eta_s: m.eta_s, reason: m.reason || view.job.reason }); follow(m.workers); draw("top", "workers"); },
    end() { linked("", "run is over"); if (!ended && socket) fetchAll().catch(() => {}); ended = true; },
  };
  function connect() {
    if (stopped || ended) return;
    const url = `${path}/stream?cursor=${encodeURIComponent(cursor)}`;
    let opened = false;
    const take = (event) => {
      const message = JSON.parse(event.data);
      if (message.cursor) cursor = message.cursor;
      if (view.job) receive[message.type]?.(message);
    };
    if (plain) { /* the same events, by a request that every proxy passes on */
      socket = new EventSource(url);
      for (const type of Object.keys(receive)) socket.addEventListener(type, take);
      socket.onerror = () => { socket.close(); lost(); };
    } else {
      socket = new WebSocket(`${location.protocol === "https:" ? "wss" : "ws"}://${location.host}${url}`);
      socket.onmessage = take;
      socket.onclose = () => lost();
    }
    socket.onopen = () => { opened = true; attempts = 0; linked("go", "live"); stopPolling?.(); stopPolling = null; };
    const lost = () => {
      if (stopped || ended) return;
      if (!opened) plain = !plain;
      attempts++;
      linked("warn live", "reconnecting");
      if (attempts > 2 && !stopPolling) stopPolling = poll(async () => { await fetchAll(); linked("warn", "polling"); });
      retry = setTimeout(connect, Math.min(LIMITS.retryMs * 2 ** (attempts - 1), LIMITS.retryMostMs) * (0.7 + 0.6 * Math.random()));
    };
  }
  async function act(verb) {
    const sure = verb === "stop"
      ? await ask("Stop this job?", view.job.spec.script ? "Its script is asked to end, and has some time to save." : "It saves a final checkpoint at the next step and ends.", "Stop")
      : await ask("Cancel this job?", "It ends now, without a final checkpoint.", "Cancel job");
    if (!sure) return;
    try {
      view.job = revived(await api(verb === "stop" ? `${path}/stop` : `${path}?only=cancel`, { method: verb === "stop" ? "POST" : "DELETE", headers: { "Idempotency-Key": key() } }));
      draw("top", "workers");
    } catch (error) { root.prepend(el("div", { class: "card alert", role: "alert" }, error.message)); }
  }

  linked("warn live", "connecting");
  fetchAll().then(() => { fetchLogs().catch(() => {}); if (DONE.includes(view.job.status)) receive.end(); else connect(); }, (error) => {
    linked("bad", "not available");
    root.replaceChildren(el("a", { href: "#/", class: "soft small" }, "← Cluster"), el("div", { class: "card alert", role: "alert" }, error.message));
  });
  const stopSummary = poll(async () => summary((await api("/api/cluster/nodes")).nodes, await api("/api/cluster/leader")), LIMITS.summaryMs);
  const stopFiles = poll(async () => { if (!ended || view.files?.problem) await fetchFiles(); }, LIMITS.filesMs);
  const resized = () => draw("chart");
  addEventListener("resize", resized);
  return () => { stopped = true; stopSummary(); stopFiles(); clearTimeout(retry); clearTimeout(soon); stopPolling?.(); socket?.close(); removeEventListener("resize", resized); document.title = "DistroML"; };
}
function jobHead(job, act) {
  const active = ACTIVE.includes(job.status);
  return el("div", { class: "pad head-text" },
    el("div", { class: "row" }, el("h1", {}, job.name), pill(standing(job)), el("span", { class: "grow" }),
      active && job.status !== "STOPPING" ? el("button", { onclick: () => act("stop") }, "Stop") : null,
      active ? el("button", { class: "danger", onclick: () => act("cancel") }, "Cancel") : null),
    el("p", { class: "soft", "aria-live": "polite" }, job.reason),
    job.spec.script ? el("pre", { class: "command", "aria-label": "Command" }, job.spec.script) : null,
    el("div", { class: "row small soft mono" }, el("span", {}, job.job_id), el("span", {}, job.run_id)));
}
const standbyOf = ({ standby }) => !standby ? "–" : standby.ready ? [pill("ready", "ok"), ` ${bytes(standby.memory_bytes)}`] : pill("starting", "warn");
function standbyTile(job) {
  if (!job.spec.standby) return ["Standby", "off"];
  const ready = job.workers.filter((worker) => worker.standby?.ready);
  const memory = ready.reduce((sum, worker) => sum + worker.standby.memory_bytes, 0);
  return ["Standby ready", `${ready.length} of ${job.workers.length}`, memory ? ` ${bytes(memory)}` : null];
}
function filesCard(job, page, path) {
  if (page.problem) return card("Files", null, nothing(page.problem));
  if (!page.files.length) return card("Files", null, nothing(DONE.includes(job.status) ? "The script left no files." : "Files appear when the script has finished writing them."));
  const name = (file) => file.type === "directory" ? `${file.path}/` : file.type === "link" ? `${file.path} → ${file.link}`
    : el("a", { href: `${path}/files/${file.path.split("/").map(encodeURIComponent).join("/")}`, download: true }, file.path);
  const more = page.next_cursor ? ` · the first ${page.files.length} are shown; 'distroml files ${job.job_id}' lists all` : "";
  return card("Files", el("span", { class: "small soft num" }, `${count(page.total_files)} file${page.total_files === 1 ? "" : "s"}, ${bytes(page.size_bytes)}${more}`),
    table("Files", [["Path"], ["Size", "r"], ["Written", "r"]], page.files.map((file) => el("tr", {}, el("td", { class: "mono" }, name(file)),
      el("td", { class: "r num nowrap" }, file.type === "file" ? bytes(file.size_bytes) : "–"),
      el("td", { class: "r small soft num" }, file.modified_at ? new Date(file.modified_at).toLocaleString() : "–")))));
}
/* A script tells neither epochs nor samples, saves by itself, and need not say how many steps it has. */
function jobTiles(job) {
  const active = ACTIVE.includes(job.status), script = Boolean(job.spec.script), endless = script && !job.total_steps;
  const tiles = [["Step", count(job.step), !job.total_steps ? null : ` of ${count(job.total_steps)}`], script ? null : ["Epoch", job.epoch], ["Loss", figure(job.metrics.loss)], script ? null : ["Samples/s", figure(job.metrics.throughput)],
    job.metrics.accuracy === undefined ? null : ["Accuracy", figure(job.metrics.accuracy)],
    ["Generation", job.generation], ["Restarts", job.restarts], script ? active && standbyTile(job) : ["Checkpoint", job.checkpoints.newest_step === null ? "none" : count(job.checkpoints.newest_step)],
    active && !endless ? ["Time left", span(job.eta_s)] : [active ? "Running for" : "Took", span(lasted(job))]].filter(Boolean);
  return [endless ? el("p") : el("div", { class: "pad" }, bar(job, true)), el("dl", { class: "tiles num" }, tiles.map(([name, value, more]) =>
    el("div", {}, el("dt", {}, name), el("dd", {}, value, more ? el("span", { class: "more" }, more) : null))))];
}
function timeline(view) {
  const events = [
    ...view.checkpoints.map((one) => ({ at: one.committed_at, tone: one.status === "COMMITTED" ? "ok" : "bad", text: one.status === "COMMITTED" ? `Checkpoint of step ${count(one.step)} committed` : `Checkpoint of step ${count(one.step)} is corrupt: ${one.reason}`, more: `${bytes(one.size_bytes)} in ${one.shards} shard${one.shards === 1 ? "" : "s"}` })),
    ...view.incidents.flatMap((one) => [
      { at: one.observed_at, tone: "bad", text: capital(one.reason), more: [one.cause.error, one.collateral.length ? `collateral ranks ${one.collateral.join(", ")}` : null].filter(Boolean).join(" · ") },
      one.recovered_at ? { at: one.recovered_at, tone: "warn", text: `Recovered as generation ${one.next_generation} in ${span(one.phases_ms.total / 1000)}`, more: `${one.steps_lost === null ? "" : `${count(one.steps_lost)} steps done again · `}${Object.entries(one.phases_ms).filter(([phase]) => phase !== "total").map(([phase, ms]) => `${phase} ${span(ms / 1000)}`).join(", ")}` } : null].filter(Boolean)),
    view.job.current_generation ? { at: view.job.current_generation.formed_at, tone: "", text: capital(view.job.current_generation.reason || `generation ${view.job.current_generation.number} formed`), more: view.job.spec.script ? "" : view.job.current_generation.checkpoint_step === null ? "from scratch" : `from the checkpoint of step ${count(view.job.current_generation.checkpoint_step)}` } : null,
    view.job.started_at ? { at: view.job.started_at, tone: "", text: "Started", more: "" } : null,
    view.job.finished_at ? { at: view.job.finished_at, tone: (TONE[view.job.status] ?? "").split(" ")[0], text: `${capital(standing(view.job).toLowerCase())}: ${view.job.reason}`, more: "" } : null,
    { at: view.job.created_at, tone: "", text: "Submitted", more: "" },
  ].filter(Boolean).sort((a, b) => b.at.localeCompare(a.at)).slice(0, 300);
  return el("ol", { class: "timeline" }, events.map((event) => el("li", {}, el("span", { class: `dot ${event.tone}` }),
    el("div", {}, el("p", {}, event.text), event.more ? el("p", { class: "small soft" }, event.more) : null), el("time", { class: "small soft num nowrap", datetime: event.at, title: event.at }, clock(event.at)))));
}
function details(job) {
  const made = [el("details", { class: "card" }, el("summary", {}, "Specification"), el("pre", { class: "pad" }, JSON.stringify(job.spec, null, 2)))];
  if (job.result) {
    const state = [["State digest", job.result.state_digest], ["Final checkpoint", job.result.checkpoint_step === null ? "none" : `step ${count(job.result.checkpoint_step)}`]];
    const rows = [...(job.spec.script ? [] : state), ["Duration", span(job.result.duration_s)],
      ...Object.entries(job.result.metrics).map(([name, value]) => [name, figure(value)])];
    made.unshift(card("Result", null, el("div", { class: "scroll" }, el("table", {}, el("tbody", {}, rows.map(([name, value]) => el("tr", {}, el("th", { scope: "row" }, name), el("td", { class: "mono" }, value))))))));
  }
  return el("div", { class: "rest" }, made.flatMap((one, i) => i ? [el("p", {}), one] : [one]));
}

/* --- the chart --- */
function ticks(low, high, wanted) {
  const rough = (high - low) / wanted || 1, power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const found = [];
  for (let at = Math.ceil(low / step) * step; at <= high + step / 1e6; at += step) found.push(at);
  return found;
}
/* Parts of a series without a gap: [whether its values are finite, its points]. */
function runsOf(points) {
  const runs = [];
  for (const point of points) {
    const finite = Number.isFinite(point[1]);
    if (runs.at(-1)?.[0] !== finite) runs.push([finite, []]);
    runs.at(-1)[1].push(point);
  }
  return runs;
}
function drawChart(box, view) {
  const points = view.series.get(view.metric) ?? [], finite = points.filter(([, value]) => Number.isFinite(value));
  if (points.length < 2) { box.replaceChildren(nothing(DONE.includes(view.job.status) ? "There is no curve to show." : "The curve appears with the second step.")); return; }
  if (!finite.length) { box.replaceChildren(nothing(`No value is a finite number; the newest is ${figure(points.at(-1)[1])} at step ${count(points.at(-1)[0])}.`)); return; }
  const width = box.clientWidth || 600, height = 290, left = 52, right = 12, top = 12, bottom = 26;
  const first = points[0][0], last = points.at(-1)[0];
  let low = Infinity, high = -Infinity;
  for (const [, value] of finite) { low = Math.min(low, value); high = Math.max(high, value); }
  const room = (high - low) * 0.06 || Math.abs(high) * 0.1 || 1;
  low = low >= 0 && low - room < 0 ? 0 : low - room; high += room;
  const x = (step) => left + (width - left - right) * (step - first) / (last - first || 1);
  const y = (value) => Number.isFinite(value) ? top + (height - top - bottom) * (1 - (value - low) / (high - low)) : top;
  const line = (run) => `${run.map(([step, value], i) => `${i ? "L" : "M"}${x(step).toFixed(1)} ${y(value).toFixed(1)}`).join("")}h.1`;
  const svg = el("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": `${view.metric} from step ${first} to ${last}: first ${figure(points[0][1])}, newest ${figure(points.at(-1)[1])}` });
  for (const at of ticks(low, high, 4)) svg.append(el("line", { class: "grid", x1: left, x2: width - right, y1: y(at), y2: y(at) }), el("text", { x: left - 8, y: y(at) + 4, "text-anchor": "end" }, figure(Number(at.toPrecision(6)))));
  for (const at of ticks(first, last, Math.max(2, width / 110))) svg.append(el("text", { x: x(at), y: height - 7, "text-anchor": "middle" }, count(at)));
  for (const [isFinite, run] of runsOf(points)) {
    if (isFinite) svg.append(el("path", { class: "area", d: `${line(run)}V${height - bottom}H${x(run[0][0])}Z` }), el("path", { class: "curve", d: line(run) }));
    else svg.append(el("line", { class: "broken", x1: x(run[0][0]), x2: x(run.at(-1)[0]) + .1, y1: top, y2: top }));
  }
  for (const one of view.incidents) if (one.highest_step >= first && one.highest_step <= last) svg.append(el("line", { class: "fail", x1: x(one.highest_step), x2: x(one.highest_step), y1: top, y2: height - bottom }));
  for (const one of view.checkpoints) if (one.step >= first && one.step <= last) svg.append(el("circle", { class: "save", cx: x(one.step), cy: height - bottom, r: 3.5 }));
  const cross = el("line", { class: "cross", y1: top, y2: height - bottom, hidden: true }), spot = el("circle", { class: "spot", r: 4.5, hidden: true }), tip = el("div", { class: "tip", hidden: true });
  const hide = () => [cross, spot, tip].forEach((one) => one.setAttribute("hidden", ""));
  svg.addEventListener("pointerleave", hide);
  svg.addEventListener("pointermove", (event) => {
    const at = first + (event.offsetX - left) / (width - left - right) * (last - first);
    let a = 0, b = points.length - 1;
    while (b - a > 1) { const middle = (a + b) >> 1; if (points[middle][0] < at) a = middle; else b = middle; }
    const [step, value] = Math.abs(points[a][0] - at) < Math.abs(points[b][0] - at) ? points[a] : points[b];
    cross.setAttribute("x1", x(step)); cross.setAttribute("x2", x(step)); spot.setAttribute("cx", x(step)); spot.setAttribute("cy", y(value));
    tip.textContent = `step ${count(step)}: ${figure(value)}`;
    tip.style.left = `${Math.min(Math.max(x(step), 70), width - 70)}px`; tip.style.top = `${y(value)}px`;
    [cross, spot, tip].forEach((one) => one.removeAttribute("hidden"));
  });
  svg.append(cross, spot);
  const whole = view.wholeFrom.get(view.metric) ?? 0;
  const legend = [whole > first ? `before step ${count(whole)}: the lowest and highest values only` : null, finite.length < points.length ? "red, at the top: NaN or infinite" : null, view.incidents.length ? "dashed: a failure" : null, view.checkpoints.length ? "dot: a committed checkpoint" : null].filter(Boolean).join(" · ");
  box.replaceChildren(el("div", { class: "chart" }, svg, tip), el("div", { class: "small soft" }, legend));
}

/* --- where we are --- */
let leave = () => {};
function route() {
  leave();
  const match = location.hash.match(/^#\/jobs\/([\w-]{1,63})$/);
  leave = match ? jobPage($("main"), match[1]) : clusterPage($("main"));
  scrollTo(0, 0);
}
addEventListener("hashchange", route);
route();
