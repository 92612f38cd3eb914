import { Link, NavLink } from "react-router";
import { to } from "@/model/addresses";
import { Account } from "@/session/Account";
import { type Caller, isClusterAdmin } from "@/session/caller";
import { ticketInAddress } from "@/session/ticket";
import icon from "./icon.svg";
import styles from "./shell.module.css";

const LINKS = [
  ["/", "Overview"],
  ["/runs", "Runs"],
  ["/queue", "Queue"],
  ["/nodes", "Nodes"],
  ["/pools", "Pools"],
  ["/datasets", "Datasets"],
  ["/projects", "Projects"],
  ["/admin", "Admin"],
] as const;

export function Header({ caller, isPrivate }: { caller: Caller | null; isPrivate: boolean }) {
  return (
    <div className={styles.bar}>
      <Link className={styles.brand} to="/">
        <img src={icon} alt="" width="24" height="24" /> DistroML
      </Link>
      {caller && (
        <>
          {!isPrivate && (
            <nav aria-label="Pages" className={styles.pages}>
              {LINKS.filter(([path]) => path !== "/pools" || isClusterAdmin(caller)).map(([path, name]) => (
                <NavLink key={path} to={path === "/runs" ? to.runs() : path} end={path === "/"}>
                  {name}
                </NavLink>
              ))}
            </nav>
          )}
          <span className="grow" />
          {/* With a ticket, the page would sign in again at once. */}
          {!(isPrivate && ticketInAddress()) && <Account />}
        </>
      )}
    </div>
  );
}
