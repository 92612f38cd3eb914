import { Fragment, type ReactNode } from "react";
import { now } from "@/model/clock";
import { bytes, capital, count, duration } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Pill, Tags } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { Meter } from "../Meter";
import { isHeard, type OfNode, wholePercent } from "../nodes";
import styles from "../nodes.module.css";

export function Properties({ detail: { node, certificates } }: OfNode) {
  const packages = Object.entries(node.packages ?? {}).flatMap(([name, has]) => (has ? [name] : []));
  const age = node.heartbeat_age_s;
  const properties: [string, ReactNode][] = [
    ["Role", node.role],
    ["Labels", Object.keys(node.labels ?? {}).length > 0 && <Tags key="labels" tags={node.labels} />],
    ["API", node.http],
    ["Address of ranks", node.ranks_at],
    ["Version", node.version],
    ["Packages", packages.join(", ")],
    ["Last started", <Time key="started" at={node.registered_at} />],
    ["Starts", count(node.incarnation)],
    ["Last heard", !node.self && age !== null && `${duration(age)} ago`],
    ["Log index", node.applied_index !== null && count(node.applied_index)],
    ...(certificates ?? []).map(({ title, expires_at, ends_soon }): [string, ReactNode] => [
      capital(title.replace(/^the /, "")),
      <Fragment key={title}>
        valid to <Time at={expires_at} />{" "}
        {Date.parse(expires_at) < now() ? <Pill tone="bad">expired</Pill> : ends_soon && <Pill tone="warn">renew</Pill>}
      </Fragment>,
    ]),
  ];
  return (
    <Card title="Details">
      <dl className={`${styles.properties} pad`}>
        {properties.map(
          ([name, value]) =>
            value && (
              <Fragment key={name}>
                <dt>{name}</dt>
                <dd>{value}</dd>
              </Fragment>
            ),
        )}
      </dl>
    </Card>
  );
}

export function Disks({ detail: { node, disks } }: OfNode) {
  const isOld = disks.length > 0 && !isHeard(node);
  const used = (free = 0, all = 0) => (all ? 1 - free / all : null);
  return (
    <Card
      title="Disks"
      controls={isOld && <span className="small soft">as of {duration(node.heartbeat_age_s)} ago</span>}
    >
      {disks.length ? (
        <Table
          label="Disks"
          rows={disks}
          keyOf={(disk) => disk.use}
          columns={[
            {
              heading: "Directory",
              cell: (disk) => (
                <div className={styles.lines}>
                  {disk.use}
                  <span className={styles.remark} data-tone="bad">
                    {disk.trouble}
                  </span>
                </div>
              ),
            },
            {
              heading: "Space in use",
              cell: ({ use, free_bytes: free, size_bytes: size }) => (
                <Meter label={`Space in use on the ${use} disk`} share={used(free, size)} warns>
                  {wholePercent(used(free, size))} of {bytes(size)} · {bytes(free)} free
                </Meter>
              ),
            },
            {
              heading: "Inodes in use",
              cell: (disk) => (
                <Meter
                  label={`Inodes in use on the ${disk.use} disk`}
                  share={used(disk.free_inodes, disk.inodes)}
                  warns
                />
              ),
            },
          ]}
        />
      ) : (
        <Empty>The node has not reported its disks.</Empty>
      )}
    </Card>
  );
}
