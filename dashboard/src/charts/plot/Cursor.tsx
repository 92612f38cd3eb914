import { type KeyboardEvent, type PointerEvent, useState } from "react";
import styles from "../charts.module.css";
import { isWithin, placeOf, type Range, touches } from "../line";
import { penOf, useLook } from "../palette";
import { useCursor } from "../SharedCursor";
import { Swatch } from "../Swatch";
import { isDrawable, MARGINS, type Picture, shareOf } from "./picture";
import { moved, type Reading, readingsAt, snap, zoomed } from "./reading";

const MAX_READINGS = 8;
/** The shortest drag that zooms, and the distance that counts as near the cursor, as fractions of the chart's width. */
const [LEAST_DRAG, NEAR] = [0.015, 0.015];

const percent = (share: number) => `${100 * share}%`;

interface Props {
  label: string;
  picture: Picture;
  onZoom?(range: Range | null): void;
}

/** An overlay on the plot area for reading values by pointer or keyboard, and for selecting a range to zoom to. */
export function Cursor({ label, picture, onZoom }: Props) {
  const { lines, range, axis, read, scale, log } = picture;
  const [low, high] = range;
  const [x, setX] = useCursor();
  /** The pointer's height from 0 to 1, or null unless the user is pointing at this chart or has focused it. */
  const [active, setActive] = useState<number | null>(null);
  const [drag, setDrag] = useState<Range | null>(null);
  const look = useLook();

  function pointed({ currentTarget, clientX, clientY }: PointerEvent) {
    const box = currentTarget.getBoundingClientRect();
    const at = low + (high - low) * Math.max(0, Math.min(1, (clientX - box.left) / box.width));
    setActive((box.bottom - clientY) / box.height);
    setX(snap(lines, at, range));
    return at;
  }

  function leave() {
    setActive(null);
    setX(null);
    setDrag(null);
  }

  const isShown = x !== null && isWithin(x, range);
  const at = (isShown ? x : snap(lines, high, range)) ?? high;

  function onKeyDown(event: KeyboardEvent) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const next = moved(event.key, lines, at, range);
    if (next !== undefined) setX(next);
    else if (onZoom && ["+", "=", "-"].includes(event.key)) onZoom(zoomed(range, at, event.key === "-" ? 2 : 0.5));
    else if (onZoom && event.key === "0") onZoom(null);
    else if (event.key === "Escape") return leave();
    else return;
    setActive(active ?? 1);
    event.preventDefault();
  }

  const slack = (high - low) * NEAR;
  const all = readingsAt(lines, at, slack);
  const heightOf = ({ y, smooth }: Reading) => (isDrawable(smooth ?? y, log) ? scale.at(smooth ?? y) : 1);
  const distance = (one: Reading) => (one.colour === picture.highlight ? -1 : Math.abs(heightOf(one) - (active ?? 1)));
  const closest = all.toSorted((a, b) => distance(a) - distance(b)).slice(0, MAX_READINGS);
  const readings = closest.toSorted((a, b) => heightOf(b) - heightOf(a));
  const notes = picture.marks.filter((mark) => touches(mark, [at - slack, at + slack])).slice(0, 3);
  const isSingle = !(picture.named ?? lines.length > 1);
  const place = isSingle ? (readings[0]?.x ?? at) : at;
  const words = readings.map((one) => (isSingle ? read(one.y) : `${one.name} ${read(one.y)}`));
  const share = shareOf(at, range);

  return (
    <div
      className={styles.area}
      style={{ ...MARGINS, left: picture.left }}
      role="slider"
      tabIndex={0}
      aria-label={`Cursor in ${label}`}
      aria-valuemin={low}
      aria-valuemax={high}
      aria-valuenow={at}
      aria-valuetext={[
        `${placeOf(axis, place)}: ${words.join(", ") || "no value"}`,
        ...notes.map((one) => one.text),
      ].join(". ")}
      aria-keyshortcuts={onZoom && "Plus - 0"}
      onKeyDown={onKeyDown}
      onFocus={() => {
        setActive(active ?? 1);
        setX(at);
      }}
      onBlur={leave}
      onPointerDown={(event) => {
        const from = pointed(event);
        if (!onZoom || event.button !== 0) return;
        event.currentTarget.setPointerCapture(event.pointerId);
        setDrag([from, from]);
      }}
      onPointerMove={(event) => {
        const to = pointed(event);
        if (drag) setDrag([drag[0], to]);
      }}
      onPointerUp={() => {
        if (drag && Math.abs(drag[1] - drag[0]) > (high - low) * LEAST_DRAG)
          onZoom?.([Math.min(...drag), Math.max(...drag)]);
        setDrag(null);
      }}
      onPointerLeave={(event) => event.pointerType !== "touch" && leave()}
      onPointerCancel={leave}
      onDoubleClick={() => onZoom?.(null)}
    >
      {drag && (
        <div
          className={styles.selection}
          style={{
            left: percent(shareOf(Math.min(...drag), range)),
            right: percent(1 - shareOf(Math.max(...drag), range)),
          }}
        />
      )}
      {isShown && <div className={styles.rule} style={{ left: percent(share) }} />}
      {isShown &&
        readings
          .filter((one) => isWithin(one.x, range) && isWithin(heightOf(one), [0, 1]))
          .map((one) => (
            <div
              key={one.colour}
              className={styles.spot}
              style={{
                left: percent(shareOf(one.x, range)),
                bottom: percent(heightOf(one)),
                background: penOf(one.colour, look).colour,
              }}
            />
          ))}
      {isShown && (isSingle || active !== null) && (
        <div className={styles.tip} style={share > 0.5 ? { left: 4 } : { right: 4 }}>
          <div className="soft">{placeOf(axis, place)}</div>
          {readings.map((one) => (
            <div key={one.colour} className={styles.reading} data-closest={!isSingle && one === closest[0]}>
              {!isSingle && <Swatch colour={one.colour} />}
              {!isSingle && <span className={styles.name}>{one.name}</span>}
              {!isSingle && axis === "step" && one.x !== at && <span className="soft">{placeOf(axis, one.x)}</span>}
              <b>{read(one.y)}</b>
              {one.smooth != null && <span className="soft">smoothed {read(one.smooth)}</span>}
            </div>
          ))}
          {all.length > readings.length && <div className="soft">and {all.length - readings.length} further away</div>}
          {active !== null && notes.map((one) => <p key={`${one.x} ${one.text}`}>{one.text}</p>)}
        </div>
      )}
    </div>
  );
}
