import { useVirtualizer } from "@tanstack/react-virtual";
import {
  type KeyboardEvent,
  type ReactNode,
  type UIEvent,
  useCallback,
  useEffect,
  useEffectEvent,
  useLayoutEffect,
  useMemo,
  useRef,
} from "react";
import type { Line } from "./excerpt";
import styles from "./logs.module.css";

const ROW_PX = 20;
/** The distance, in lines, from either end of the loaded lines at which more are loaded. */
const AHEAD_LINES = 100;
const AT_END_PX = 8;

interface Props {
  lines: readonly Line[];
  /** A number that changes when `lines` are loaded from another position in the log. */
  opening?: number;
  /** Whether to start scrolled to the end when there is no current line, even without following the log. */
  opensAtEnd: boolean;
  /** The id of the selected line, which is scrolled into view when it changes. */
  current?: string;
  isFollowing: boolean;
  /** Whether the last of `lines` is the newest of the log. */
  endsNow: boolean;
  wraps: boolean;
  isBusy: boolean;
  row(line: Line, index: number): ReactNode;
  onNear(older: boolean, newer: boolean): void;
  onFollow(isFollowing: boolean): void;
  /** Called on a key press. `top` is the index of the first visible line. */
  onKey(event: KeyboardEvent, top: number): void;
  /** The content shown when there are no lines. */
  children: ReactNode;
}

/** A virtualized list of log lines. Visible lines stay in place while others are added or dropped at either end. */
export function LogLines({
  lines,
  opening,
  current,
  isFollowing,
  endsNow,
  wraps,
  isBusy,
  row,
  onNear,
  ...props
}: Props) {
  const box = useRef<HTMLDivElement>(null);
  const scrolled = useRef({ top: 0, height: 0, byReader: false });
  const revealed = useRef({ id: current, opening, isUnderWay: false });
  const list = useVirtualizer({
    count: lines.length,
    getScrollElement: () => box.current,
    getItemKey: useCallback((index: number) => lines[index]?.id ?? index, [lines]),
    estimateSize: () => ROW_PX,
    anchorTo: "end",
    overscan: 20,
    paddingStart: 6,
    paddingEnd: 6,
  });
  const items = list.getVirtualItems();
  const older = !lines.length || (list.range?.startIndex ?? Infinity) < AHEAD_LINES;
  const newer = !lines.length || isFollowing || (list.range?.endIndex ?? -Infinity) >= lines.length - AHEAD_LINES;
  useEffect(() => onNear(older, newer), [onNear, older, newer]);

  const index = useMemo(() => lines.findIndex((line) => line.id === current), [lines, current]);
  const reveal = useEffectEvent((id: string | undefined, index: number, opening: number | undefined) => {
    const last = revealed.current;
    const isNew = last.opening !== opening;
    // Scrolling to an index takes several frames, so restart it if older lines are prepended meanwhile.
    if (!isNew && last.id === id && !last.isUnderWay) return;
    const isNear = list.range && list.range.startIndex - 1 <= index && index <= list.range.endIndex + 1;
    const now = { id, opening, isUnderWay: index >= 0 };
    revealed.current = now;
    if (index >= 0) {
      scrolled.current.byReader = false;
      const align = isNear && !isNew && last.id !== id ? "auto" : "center";
      list.scrollToIndex(index, { align, onSettled: () => Object.assign(now, { isUnderWay: false }) });
    } else if (isNew && props.opensAtEnd) list.scrollToEnd();
    else if (isNew && !isFollowing) list.scrollToOffset(0);
  });
  useLayoutEffect(() => reveal(current, index, opening), [current, index, opening]);
  useLayoutEffect(() => {
    if (isFollowing && lines.length) list.scrollToEnd();
  }, [list, isFollowing, lines]);

  function onScroll({ currentTarget: { scrollTop, scrollHeight, clientHeight } }: UIEvent) {
    const isAtEnd = scrollTop + clientHeight >= scrollHeight - AT_END_PX;
    const { top, height, byReader } = scrolled.current;
    Object.assign(scrolled.current, { top: scrollTop, height: scrollHeight });
    // Start following only on the user's own scroll, so that a linked line near the end stays in view.
    // Do not stop following when the content shrinks, which also moves the scroll position up.
    if (isAtEnd && endsNow && byReader && scrollTop > top) props.onFollow(true);
    else if (!isAtEnd && scrollTop < top && scrollHeight >= height) props.onFollow(false);
  }

  function byReader() {
    scrolled.current.byReader = true;
  }

  return (
    <div
      ref={box}
      className={styles.box}
      role="log"
      aria-label="Log lines"
      aria-live="off"
      aria-busy={isBusy}
      data-wraps={wraps}
      // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls only what has the focus
      tabIndex={0}
      onScroll={onScroll}
      onWheel={byReader}
      onPointerDown={byReader}
      onKeyDown={(event) => {
        byReader();
        props.onKey(event, list.range?.startIndex ?? 0);
      }}
    >
      {lines.length ? (
        <div className={styles.whole} style={{ height: list.getTotalSize() }}>
          <div className={styles.drawn} style={{ top: items[0]?.start }}>
            {items.map(({ key, index }) => {
              const line = lines[index];
              return (
                <div key={key} ref={list.measureElement} data-index={index}>
                  {line && row(line, index)}
                </div>
              );
            })}
          </div>
        </div>
      ) : (
        props.children
      )}
    </div>
  );
}
