// Formats dates and times in the browser's time zone and language, always with a 24-hour clock, as in logs.

/** A point in time: an RFC 3339 string, as the API sends, or Unix milliseconds. */
export type Instant = string | number;

export function timeFormat(options: Intl.DateTimeFormatOptions): (time: Instant) => string {
  const format = new Intl.DateTimeFormat(undefined, { ...options, hourCycle: "h23" });
  return (time) => format.format(new Date(time));
}

export const dateAndTime = timeFormat({ dateStyle: "medium", timeStyle: "medium" });
export const monthAndDay = timeFormat({ month: "short", day: "numeric" });
export const toTheSecond = timeFormat({ timeStyle: "medium" });

/** Return the browser's UTC offset at `time`, such as "UTC+5:30". With daylight saving time, it depends on the date. */
export function zoneAt(time: Instant): string {
  const ahead = -Math.round(new Date(time).getTimezoneOffset());
  const [hours, minutes] = [Math.floor(Math.abs(ahead) / 60), Math.abs(ahead) % 60];
  if (!ahead) return "UTC";
  return `UTC${ahead > 0 ? "+" : "−"}${hours}${minutes ? `:${String(minutes).padStart(2, "0")}` : ""}`;
}

export const withZone = (time: Instant) => `${dateAndTime(time)} ${zoneAt(time)}`;
