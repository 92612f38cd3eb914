import { useEffect, useRef } from "react";
import { useLocation } from "react-router";
import { now } from "@/model/clock";
import { zoneAt } from "@/model/times";
import { CallerContext } from "@/session/caller";
import { SignIn } from "@/session/SignIn";
import { identityOf, useSession } from "@/session/useSession";
import { Problem } from "@/ui/Notice";
import { CrashBoundary } from "./CrashBoundary";
import { Header } from "./Header";
import { Outage } from "./Outage";
import { Pages, preloadPage } from "./Pages";
import styles from "./shell.module.css";

export function App() {
  const session = useSession();
  const caller = session.data?.caller ?? null;
  const isPrivate = session.data?.isPrivate ?? false;
  const { pathname } = useLocation();
  const main = useRef<HTMLElement>(null);
  const subject = pathname.split("/", 3).join("/"); // switching a job's tabs keeps focus and scroll position
  const shown = useRef(subject);

  useEffect(() => preloadPage(pathname), [pathname]); // load the page's code while the session is checked
  useEffect(() => {
    if (shown.current === subject) return;
    shown.current = subject;
    if (caller) main.current?.focus({ preventScroll: true }); // the sign-in form keeps the focus in its field
    scrollTo(0, 0);
  }, [subject, caller]);

  return (
    <CallerContext key={identityOf(caller)} value={caller}>
      <header className={styles.header}>
        <button type="button" className="unseen" onClick={() => main.current?.focus()}>
          Skip to content
        </button>
        <Header caller={caller} isPrivate={isPrivate} />
        {caller && <Outage isPrivate={isPrivate} />}
      </header>
      <main ref={main} tabIndex={-1} className={styles.main}>
        <CrashBoundary resetKey={pathname}>
          {caller ? (
            <Pages isPrivate={isPrivate} />
          ) : session.data ? (
            <SignIn session={session.data} />
          ) : (
            <Problem error={session.error} />
          )}
        </CrashBoundary>
      </main>
      {caller && (
        <footer className={`small soft ${styles.footer}`}>
          Times are in this browser's time zone, now {zoneAt(now())}.
        </footer>
      )}
    </CallerContext>
  );
}
