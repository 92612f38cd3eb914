import { memo } from "react";
import { Link } from "react-router";
import { toTheSecond, withZone } from "@/model/times";
import type { Line } from "./excerpt";
import styles from "./logs.module.css";
import { type Span, spansOf } from "./spans";

interface Props {
  line: Line;
  /** The URL that the line's timestamp links to. */
  address: string;
  text: string;
  matchCase: boolean;
  isCurrent: boolean;
}

export const LogRow = memo(function LogRow({ line, address, text, matchCase, isCurrent }: Props) {
  let offset = 0;
  return (
    <div className={styles.line} aria-current={isCurrent || undefined}>
      {/* Not a tab stop, or Tab would never get out of the log; J and K select a line. */}
      <Link to={address} tabIndex={-1} title={`${withZone(line.at)}: link to this line, with those around it`}>
        {toTheSecond(line.at)}
      </Link>{" "}
      <span className={styles.rank}>[{line.rank}]</span>{" "}
      <span className={styles.text}>
        {spansOf(line.line, { text, matchCase }).map((span) => {
          offset += span.text.length;
          return <Piece key={offset} span={span} />;
        })}
      </span>
    </div>
  );
});

function Piece({ span }: { span: Span }) {
  if (span.isMatch) return <mark>{span.text}</mark>;
  const style = {
    color: span.colour && `var(--${span.colour})`,
    background: span.background && `color-mix(in srgb, var(--${span.background}) 10%, var(--card))`,
    fontWeight: span.bold ? 700 : undefined,
    fontStyle: span.italic ? "italic" : undefined,
    textDecoration: span.underline ? "underline" : undefined,
  };
  return <span style={style}>{span.text}</span>;
}
