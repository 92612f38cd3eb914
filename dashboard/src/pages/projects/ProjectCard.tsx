import { Link } from "react-router";
import { to } from "@/model/addresses";
import { capital, count, joined, plural } from "@/model/format";
import { isClusterAdmin, may, ROLES, useCaller } from "@/session/caller";
import { Card } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Progress } from "@/ui/Status";
import { EditProject } from "./ProjectForms";
import { LIMITS, type Limit, type Project, policiesOf } from "./project";
import styles from "./projects.module.css";

export function ProjectCard({ project }: { project: Project }) {
  const caller = useCaller();
  const { name, description, usage } = project;
  const role = ROLES.findLast((one) => may(caller, one, name));
  const waiting = joined(
    usage.queued_jobs && `${count(usage.queued_jobs)} queued`,
    usage.paused_jobs && `${count(usage.paused_jobs)} paused`,
  );
  const notes = joined(waiting, caller.accounts && `your role: ${role}`);
  const policies = joined(...policiesOf(project));
  return (
    <Card title={name} controls={isClusterAdmin(caller) && <EditProject project={project} />}>
      <div className="pad stack">
        {description && <p>{description}</p>}
        <div className={styles.gauges}>
          <Facts>
            {LIMITS.map((limit) => (
              <Gauge key={limit.name} project={project} limit={limit} />
            ))}
          </Facts>
        </div>
        <div className="small soft">
          <p>
            <Link to={to.runs({ project: name })}>{plural(usage.jobs, "job")}</Link>
            {notes && ` · ${notes}`}
          </p>
          {policies && <p>{capital(policies)}</p>}
        </div>
      </div>
    </Card>
  );
}

function Gauge({ project, limit: { name, label, format } }: { project: Project; limit: Limit }) {
  const [used, most = null] = [project.usage[name], project.quota?.[name]];
  return (
    <Fact name={label}>
      {format(used)}
      <span className={styles.of}>{most === null ? " · no limit" : ` of ${format(most)}`}</span>
      {most !== null && (
        <Progress
          value={most ? used / most : 1}
          label={`${label} used`}
          tone={used > most ? "bad" : used === most ? "warn" : "go"}
        />
      )}
    </Fact>
  );
}
