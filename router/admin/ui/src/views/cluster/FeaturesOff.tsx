import type { FeatureOff, Instance } from "../../api/schema";
import { Badge, Panel } from "../../components/basics";
import { InstanceLinks } from "../../components/links";
import { type Column, Table } from "../../components/Table";
import { compareNames } from "../../lib/collections";

/** A feature that is off for the same reason on each of `names`. */
interface Row extends FeatureOff {
  names: string[];
}

const getKey = ({ feature, reason, expected }: FeatureOff): string => JSON.stringify([feature, reason, expected]);

const COLUMNS: Column<Row>[] = [
  { title: "Feature", sortBy: ({ feature }) => feature, render: ({ feature }) => feature },
  {
    title: "Status",
    render: ({ expected }) => (expected ? <Badge tone="neutral">expected</Badge> : <Badge tone="warn">unexpected</Badge>),
  },
  { title: "Off on", render: ({ names }) => <InstanceLinks names={names} /> },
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
