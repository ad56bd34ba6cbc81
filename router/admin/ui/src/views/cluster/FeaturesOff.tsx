import type { FeatureOff, Instance } from "../../api/schema";
import { Badge, Panel } from "../../components/basics";
import { InstanceLink } from "../../components/links";
import { type Column, Table } from "../../components/Table";
import { compareNames } from "../../lib/collections";

const MAX_NAMES = 3;

/** A feature that is off for the same reason on each of `names`. */
interface Row extends FeatureOff {
  names: string[];
}

const getKey = ({ feature, reason, expected }: FeatureOff): string => JSON.stringify([feature, reason, expected]);

function Names({ names }: Row) {
  const links = names.map((name) => (
    <div key={name}>
      <InstanceLink name={name} />
    </div>
  ));
  if (links.length <= MAX_NAMES) return <>{links}</>;
  return (
    <details>
      <summary>{links.length} instances</summary>
      {links}
    </details>
  );
}

const COLUMNS: Column<Row>[] = [
  { title: "Feature", sortBy: ({ feature }) => feature, render: ({ feature }) => feature },
  {
    title: "Status",
    render: ({ expected }) => (expected ? <Badge tone="neutral">expected</Badge> : <Badge tone="warn">unexpected</Badge>),
  },
  { title: "Off on", render: (row) => <Names {...row} /> },
  { title: "Because", kind: "text", render: ({ reason }) => reason },
];

function listRows(instances: Instance[]): Row[] {
  const rows = new Map<string, Row>();
  for (const { name, featuresOff } of instances) {
    for (const off of featuresOff) {
      const row = rows.get(getKey(off)) ?? { ...off, names: [] };
      row.names.push(name);
      rows.set(getKey(off), row);
    }
  }
  return [...rows.values()].sort((a, b) => Number(a.expected) - Number(b.expected) || compareNames(a.feature, b.feature));
}

export function FeaturesOff({ instances }: { instances: Instance[] }) {
  const rows = listRows(instances);
  if (rows.length === 0) return null;
  return (
    <Panel title="Features that are off" note="An expected one follows from the model, a setting or an earlier release.">
      <Table columns={COLUMNS} rows={rows} getKey={getKey} pageSize={10} />
    </Panel>
  );
}
