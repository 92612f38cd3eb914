import { Link } from "react-router";
import { to } from "@/model/addresses";
import { withZone } from "@/model/times";
import styles from "./demo.module.css";
import type { RecordingFile } from "./recording";

export function Banner({ recording }: { recording: RecordingFile }) {
  return (
    <aside className={styles.banner} aria-label="About this demo">
      <p>
        <strong>Recorded data of a real run</strong>, as it stood on {withZone(recording.recorded_at)}.{" "}
        {recording.summary} <Link to={to.job(recording.main_job)}>See the job that survived</Link>
      </p>
    </aside>
  );
}
