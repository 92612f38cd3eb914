// Derives a node's load, its problems and its search matches from its API record.

import type { Schema } from "@/api/client";
import { isRecording } from "@/api/transport";
import { anomalyTitle } from "@/model/anomalies";
import { capital, duration } from "@/model/format";
import type { Tone } from "@/model/statuses";
import { inNaturalOrder } from "@/model/text";

export type Node = Schema["NodeView"];
export type Gpu = Schema["GpuView"];
export type Driver = Schema["GpuNodeView"];
export type OfNode = { detail: Schema["NodeDetail"] };
export type Measure = "slots" | "cpu" | "memory" | "disk";

/** A node with its GPUs and the state of their driver. */
export interface Host {
  node: Node;
  gpus: readonly Gpu[];
  driver?: Driver | null;
}

export interface Remark {
  tone: Tone;
  text: string;
}

export const MEASURES = [
  ["slots", "Slots"],
  ["cpu", "CPU"],
  ["memory", "Memory"],
  ["disk", "Disk"],
] as const;

/** The heartbeat age above which a node counts as silent. Raft learners hear of each other up to 10 s late. */
const SILENT_S = 15;
/** The usage fraction that counts as nearly full: the threshold at which `distroml doctor` warns about a disk. */
export const NEARLY_FULL = 0.9;

export const isGone = (node: Node) => node.status === "LOST" || node.status === "LEFT";

/** Return whether the node's last report is current. Without a majority, a dead node cannot be marked as lost. */
export const isHeard = (node: Node) =>
  !isGone(node) && node.connected && node.heartbeat_age_s !== null && node.heartbeat_age_s <= SILENT_S;

/**
 * Return the URL of a node's own dashboard, or null if that is this dashboard or cannot respond.
 * The scheme is checked because older nodes may report any text.
 */
export const dashboardOf = (node: Node) =>
  !isRecording() && !node.self && !isGone(node) && /^https?:\/\//.test(node.http) ? node.http : null;

/** Return the node's usage of a resource, from 0 to 1, or null if it is currently unknown. */
export function shareOf(node: Node, measure: Measure): number | null {
  const part = (used: number | null, all: number | null | undefined) =>
    used !== null && all ? Math.min(1, used / all) : null;
  if (measure === "slots") return isGone(node) ? null : part(node.slots_used, node.slots);
  if (!isHeard(node)) return null;
  if (measure === "cpu") return part(node.cpu_percent, 100);
  if (measure === "memory") return part(node.memory_bytes, node.memory_limit_bytes);
  return part((node.disk_bytes ?? 0) - (node.disk_free_bytes ?? 0), node.disk_bytes);
}

export const wholePercent = (share: number | null) => (share === null ? "–" : `${Math.round(100 * share)} %`);

/** Return why the GPU cannot take a rank, or null if it can. */
export function faultOf(gpu: Gpu): Remark | null {
  if (gpu.state !== "HEALTHY") {
    return { tone: gpu.state === "QUARANTINED" ? "bad" : "warn", text: gpu.state.toLowerCase() };
  }
  if (gpu.drained) return { tone: "idle", text: "drained" };
  return gpu.missing ? { tone: "bad", text: "missing" } : null;
}

/** Return the warnings and notes about a node that its status does not convey. */
export function remarksOn({ node, gpus, driver }: Host): Remark[] {
  const { heartbeat_age_s: age, apart_from: apart } = node;
  const others = apart.includes("*") ? "any other node" : apart.join(", ");
  const ofReport: [Tone, string | false | null | undefined][] = [
    ["warn", !isHeard(node) && (age === null ? "no report yet" : `last heard ${duration(age)} ago`)],
    ["warn", node.notice_s != null && `its ranks must be gone in ${duration(node.notice_s)}`],
    ["bad", node.unfit && `cannot start workers: ${node.unfit}`],
    ["warn", node.torch_warning],
    // Many images have nvidia-smi on hosts that never had a GPU.
    [node.gpus || gpus.length ? "warn" : "idle", driver?.problem],
    ["warn", driver?.misfit],
    ["warn", others && `its ranks cannot connect with those of ${others}`],
  ];
  const marks = [...new Set(node.marks?.map(({ kind }) => anomalyTitle(kind) ?? kind))];
  const all: typeof ofReport = [
    [node.status === "LOST" ? "bad" : "idle", node.status !== "ALIVE" && node.reason],
    ["warn", node.set_aside?.reason],
    [isGone(node) ? "bad" : "warn", Boolean(node.only_copies) && "has the only copy of some files"],
    ["warn", !node.set_aside && marks.length > 0 && `marked by health checks: ${marks.join(", ").toLowerCase()}`],
    ...(isGone(node) ? [] : ofReport),
  ];
  return all.flatMap(([tone, text]) => (text ? [{ tone, text: capital(text) }] : []));
}

/** Return whether a node has a problem. A state that an operator requested, such as a drain, does not count. */
export function isTroubled(host: Host): boolean {
  const remarks = [...remarksOn(host), ...(isGone(host.node) ? [] : host.gpus.map(faultOf))];
  return remarks.some((one) => one && one.tone !== "idle") || (shareOf(host.node, "disk") ?? 0) > NEARLY_FULL;
}

/** Join nodes with their GPUs and drivers, and sort them by name, with node-2 before node-10. */
export function hostsOf(nodes: readonly Node[], listed: Schema["GpuList"] | undefined): Host[] {
  const gpus = new Map<string, Gpu[]>(nodes.map(({ name }) => [name, []]));
  for (const gpu of listed?.gpus ?? []) gpus.get(gpu.node)?.push(gpu);
  const drivers = new Map(listed?.nodes.map((driver) => [driver.name, driver]));
  return nodes
    .map((node) => ({ node, gpus: gpus.get(node.name) ?? [], driver: drivers.get(node.name) }))
    .sort((a, b) => inNaturalOrder(a.node.name, b.node.name));
}

/** Return whether each word is in the node's name, status, role, version, labels, remarks, GPUs or their jobs. */
export function matches(host: Host, search: string): boolean {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  if (!words.length) return true;
  const { node, gpus } = host;
  const text = [
    ...[node.name, node.status, node.role, node.version, node.leader ? "leader" : "", node.drained ? "drained" : ""],
    ...Object.entries(node.labels ?? {}).map(([name, value]) => `${name}=${value}`),
    ...remarksOn(host).map((one) => one.text),
    ...gpus.flatMap((gpu) => [gpu.model, gpu.uuid, gpu.job_name, faultOf(gpu)?.text]),
  ].join("\n");
  return words.every((word) => text.toLowerCase().includes(word));
}

/** Sort hosts by their usage of a resource, highest first and unknown last. */
export const byMeasure = (hosts: readonly Host[], measure: Measure) =>
  [...hosts].sort((a, b) => (shareOf(b.node, measure) ?? -1) - (shareOf(a.node, measure) ?? -1));

/** Return the option that a URL parameter names, or else the first option. */
export function chosen<T extends string>(
  options: readonly [readonly [T, string], ...(readonly [T, string])[]],
  named: string | null,
): T {
  return (options.find(([value]) => value === named) ?? options[0])[0];
}
