import type { Ref } from "react";
import { useTyping } from "@/ui/useTyping";
import type { Direction } from "./excerpt";
import styles from "./logs.module.css";
import { MAX_SEARCH_CHARACTERS } from "./view";

interface Props {
  ref: Ref<HTMLInputElement>;
  text: string;
  onSearch(text: string): void;
  onStep(direction: Direction): void;
}

/** The log's search input, which searches when typing pauses. Enter steps through the matches. */
export function SearchField({ ref, text, onSearch, onStep }: Props) {
  const { typed, setTyped, flush } = useTyping((value) => value !== text && onSearch(value));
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
        if (typed !== null) flush();
        else onStep(event.shiftKey ? "forward" : "backward");
      }}
    />
  );
}
