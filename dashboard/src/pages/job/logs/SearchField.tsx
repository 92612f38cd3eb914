import { type Ref, useEffect, useEffectEvent, useState } from "react";
import type { Direction } from "./excerpt";
import styles from "./logs.module.css";
import { MAX_SEARCH_CHARACTERS } from "./view";

const TYPING_MS = 300;

interface Props {
  ref: Ref<HTMLInputElement>;
  text: string;
  onSearch(text: string): void;
  onStep(direction: Direction): void;
}

/** Searches when typing pauses. Enter goes from match to match. */
export function SearchField({ ref, text, onSearch, onStep }: Props) {
  const [typed, setTyped] = useState<string | null>(null);
  function commit(value: string) {
    setTyped(null);
    if (value !== text) onSearch(value);
  }
  const onPause = useEffectEvent(commit);
  useEffect(() => {
    if (typed === null) return;
    const timer = setTimeout(() => onPause(typed), TYPING_MS);
    return () => clearTimeout(timer);
  }, [typed]);

  return (
    <input
      ref={ref}
      type="search"
      className={styles.search}
      aria-label="Search the log"
      placeholder="Search the whole log"
      maxLength={MAX_SEARCH_CHARACTERS}
      spellCheck={false}
      value={typed ?? text}
      onChange={(event) => setTyped(event.target.value)}
      onKeyDown={(event) => {
        if (event.key !== "Enter" || event.nativeEvent.isComposing) return;
        if (typed !== null) commit(typed);
        else onStep(event.shiftKey ? "forward" : "backward");
      }}
    />
  );
}
