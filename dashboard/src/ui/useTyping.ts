import { useEffect, useEffectEvent, useState } from "react";

const PAUSE_MS = 300;

/** Debounce a text field: call `apply` when typing pauses, or on `flush`. `typed` is the pending text, or null. */
export function useTyping(apply: (text: string) => void) {
  const [typed, setTyped] = useState<string | null>(null);
  function flush() {
    if (typed !== null) apply(typed);
    setTyped(null);
  }
  const onPause = useEffectEvent(flush);
  useEffect(() => {
    if (typed === null) return;
    const timer = setTimeout(onPause, PAUSE_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  return { typed, setTyped, flush };
}
