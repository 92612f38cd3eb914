import { Fragment, useState } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import styles from "./admin.module.css";

const FIRST_SHOWN = 12;

export function NodeLinks({ names }: { names: readonly string[] }) {
  const [showsAll, setShowsAll] = useState(false);
  return (
    <span className={styles.links}>
      {names.slice(0, showsAll ? undefined : FIRST_SHOWN).map((name, index) => (
        <Fragment key={name}>
          {index > 0 && ", "}
          <Link to={to.node(name)}>{name}</Link>
        </Fragment>
      ))}
      {names.length > FIRST_SHOWN && (
        <button type="button" className="small" onClick={() => setShowsAll(!showsAll)}>
          {showsAll ? "Show fewer" : `and ${names.length - FIRST_SHOWN} more`}
        </button>
      )}
    </span>
  );
}
