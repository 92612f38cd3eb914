// Numbers and times for people.

export const count = (n) => (n === null || n === undefined ? "–" : Number(n).toLocaleString("en-US"));

export function figure(value) {
  if (value === null || value === undefined) return "–";
  if (!Number.isFinite(value)) return Number.isNaN(value) ? "NaN" : value > 0 ? "∞" : "−∞";
  const size = Math.abs(value);
  if (value !== 0 && (size < 0.001 || size >= 1e6)) return Number(value.toPrecision(3)).toExponential();
  return value.toLocaleString(
    "en-US",
    size >= 100 ? { maximumFractionDigits: size >= 1000 ? 0 : 1 } : { maximumSignificantDigits: 4 },
  );
}

export function duration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 59.5) return `${seconds.toFixed(seconds < 9.95 ? 1 : 0)} s`;
  const whole = Math.round(seconds),
    minutes = Math.floor(whole / 60); // rounded first: never 60 s beside minutes
  if (minutes < 60) return `${minutes} min ${whole % 60} s`;
  return minutes < 2880 ? `${Math.floor(minutes / 60)} h ${minutes % 60} min` : `${Math.floor(minutes / 1440)} days`;
}

export function bytes(n) {
  if (n === null || n === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let i = 0;
  for (; n >= (i ? 1023.5 : 1024) && i < units.length - 1; i++) n /= 1024;
  return `${n.toFixed(i && n < 100 ? 1 : 0)} ${units[i]}`;
}

export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/** The parts that are not empty, in one line. */
export const joined = (...parts) => parts.filter(Boolean).join(" · ");

let nodeAheadMs = 0;

/** Times are compared with the clock of the node that responds, not with this machine's. */
export function setClock(httpDate) {
  nodeAheadMs = (Date.parse(httpDate) || Date.now()) - Date.now();
}

export const now = () => Date.now() + nodeAheadMs;

export function ago(time) {
  const seconds = (now() - Date.parse(time)) / 1000;
  return seconds < 10 ? "just now" : `${duration(seconds)} ago`;
}

export const timeOfDay = (time) => new Date(time).toLocaleTimeString();

export const dateAndTime = (time) => new Date(time).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
