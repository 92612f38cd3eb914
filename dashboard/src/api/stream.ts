// API stream subscriptions, which reconnect, and fall back to server-sent events if a proxy blocks WebSockets.

import { useEffect, useEffectEvent, useState } from "react";
import { onNode } from "./location";
import { isRecording } from "./transport";

const RETRY_MS = 1000;
const RETRY_MAX_MS = 15_000;

export type StreamState = "connecting" | "live" | "reconnecting" | "ended" | "recorded";
type Message = { type: string; cursor?: string | null };

export interface StreamOptions<M extends Message> {
  /** The message types to subscribe to. `end` is always delivered. */
  types: readonly M["type"][];
  /** The stream position to start from. By default, only new messages are delivered. */
  cursor?: string;
  onMessage(message: M): void;
}

/** Subscribe to the stream at `path`, which may have a query string, until `path` is null or the stream ends. */
export function useStream<M extends Message>(path: string | null, options: StreamOptions<M>): StreamState {
  const [state, setState] = useState<StreamState>("connecting");
  const onMessage = useEffectEvent(options.onMessage);
  const types = options.types.join();
  const cursor = options.cursor ?? "now";

  useEffect(() => {
    if (path === null || isRecording()) return;
    setState("connecting");
    return follow<M>(path, types.split(","), cursor, onMessage, setState);
  }, [path, types, cursor]);
  return path === null ? "ended" : isRecording() ? "recorded" : state;
}

/** Connect to a stream, and reconnect whenever the connection is lost. Return a function that unsubscribes. */
function follow<M extends Message>(
  path: string,
  types: string[],
  cursor: string,
  onMessage: (message: M) => void,
  onState: (state: StreamState) => void,
): () => void {
  let connection: WebSocket | EventSource;
  let timer: number | undefined;
  let attempts = 0;
  let usesEventSource = false;
  let isOver = false;

  function stop() {
    isOver = true;
    clearTimeout(timer);
    // Closing a WebSocket that is still connecting logs an error.
    const last = connection;
    if (last instanceof WebSocket && last.readyState === WebSocket.CONNECTING) last.onopen = () => last.close();
    else last.close();
  }

  function take(event: Event) {
    if (isOver) return;
    const message: M = JSON.parse((event as MessageEvent<string>).data);
    cursor = message.cursor || cursor;
    onMessage(message);
    if (message.type === "end") {
      stop();
      onState("ended");
    }
  }

  function reconnect(hadOpened: boolean) {
    connection.close();
    if (isOver) return;
    if (!hadOpened) usesEventSource = !usesEventSource;
    onState("reconnecting");
    timer = setTimeout(connect, Math.min(RETRY_MS * 2 ** attempts++, RETRY_MAX_MS) * (0.7 + 0.6 * Math.random()));
  }

  function connect() {
    const url = new URL(onNode(path));
    url.searchParams.set("types", types.join());
    url.searchParams.set("cursor", cursor);
    let hasOpened = false;
    connection = usesEventSource ? new EventSource(url) : new WebSocket(url.href.replace("http", "ws"));
    for (const type of usesEventSource ? [...types, "end"] : ["message"]) connection.addEventListener(type, take);
    connection.addEventListener(usesEventSource ? "error" : "close", () => reconnect(hasOpened));
    connection.addEventListener("open", () => {
      [hasOpened, attempts] = [true, 0];
      if (!isOver) onState("live");
    });
  }

  connect();
  return stop;
}
