// Following a job's events, through lost connections and through proxies that pass no WebSockets.

import { RETRY_MAX_MS } from "./api.js";
import { setConnection } from "./widgets.js";

const RETRY_MS = 1000;

/**
 * Hands each message to the handler of its type, until the stream ends or `signal` aborts.
 * `onChange` learns each time that a connection opens (true) or is lost (false).
 */
export function followJob(path, handlers, onChange, signal) {
  let connection,
    cursor = "now",
    attempts = 0,
    useEventSource = false,
    ended = false;

  function take(event) {
    const message = JSON.parse(event.data);
    cursor = message.cursor || cursor;
    ended ||= message.type === "end";
    handlers[message.type]?.(message);
  }

  function reconnect(hadOpened) {
    connection.close();
    if (signal.aborted || ended) return;
    if (!hadOpened) useEventSource = !useEventSource;
    setConnection("warn live", "reconnecting");
    onChange(false);
    setTimeout(connect, Math.min(RETRY_MS * 2 ** attempts++, RETRY_MAX_MS) * (0.7 + 0.6 * Math.random()));
  }

  function connect() {
    if (signal.aborted) return;
    const url = `${location.origin}${path}/stream?cursor=${encodeURIComponent(cursor)}`;
    let opened = false;
    connection = useEventSource ? new EventSource(url) : new WebSocket(url.replace("http", "ws"));
    for (const type of useEventSource ? Object.keys(handlers) : ["message"]) connection.addEventListener(type, take);
    connection.addEventListener(useEventSource ? "error" : "close", () => reconnect(opened));
    connection.addEventListener("open", () => {
      [opened, attempts] = [true, 0];
      setConnection("go live", "live");
      onChange(true);
    });
  }

  signal.addEventListener("abort", () => connection?.close());
  connect();
}
