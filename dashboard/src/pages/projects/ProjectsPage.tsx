import { api } from "@/api/client";
import { every } from "@/api/queries";
import { plural } from "@/model/format";
import { isClusterAdmin, useCaller } from "@/session/caller";
import { Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { useAddress } from "@/ui/useAddress";
import { ProjectCard } from "./ProjectCard";
import { NewProject } from "./ProjectForms";
import type { Project } from "./project";
import styles from "./projects.module.css";
import { Tokens } from "./Tokens";
import { Usage } from "./Usage";

const REFRESH_MS = 5000;
/** The number of projects shown at first. More would push the usage and token cards too far down the page. */
const FIRST_SHOWN = 12;

export default function ProjectsPage() {
  const query = api.useQuery("get", "/api/projects", {}, every(REFRESH_MS));
  return (
    <Page title="Projects" actions={isClusterAdmin(useCaller()) && <NewProject />}>
      <Loaded query={query}>
        {({ projects }) =>
          projects.length ? (
            <>
              <ProjectList projects={projects} />
              <Usage />
              <Tokens projects={projects.map(({ name }) => name)} />
            </>
          ) : (
            <Empty>You are in no project yet. Ask an administrator for a role in one.</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}

function ProjectList({ projects }: { projects: readonly Project[] }) {
  const [address, change] = useAddress();
  const search = address.get("q") ?? "";
  const found = projects.filter(({ name, description }) =>
    `${name} ${description}`.toLowerCase().includes(search.trim().toLowerCase()),
  );
  const shown = address.has("all") ? found : found.slice(0, FIRST_SHOWN);
  return (
    <>
      {(projects.length > FIRST_SHOWN || search) && (
        <div className="row">
          <input
            type="search"
            aria-label="Find a project"
            placeholder="Find a project"
            value={search}
            onChange={(event) => change({ q: event.target.value }, { replace: true })}
          />
          <span className="soft" role="status">
            {shown.length} of {plural(projects.length, "project")}
          </span>
          {shown.length < found.length && (
            <button type="button" onClick={() => change({ all: 1 })}>
              Show all
            </button>
          )}
        </div>
      )}
      <div className={styles.cards}>
        {shown.map((project) => (
          <ProjectCard key={project.name} project={project} />
        ))}
      </div>
    </>
  );
}
