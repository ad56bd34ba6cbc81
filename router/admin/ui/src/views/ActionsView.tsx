import { ActionButton } from "../actions/ActionButton";
import { Progress } from "../actions/Progress";
import { usePagedQuery } from "../api/queries";
import type { ClusterEvent, Operation } from "../api/schema";
import { Empty, Name, Panel } from "../components/basics";
import { Pager } from "../components/controls";
import { InstanceLink, PrefixLink } from "../components/links";
import { Loaded, State } from "../components/status";
import { type Column, Table } from "../components/Table";
import { formatTime, MISSING } from "../lib/format";
import { linkTo } from "../lib/route";

const days = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric" });
const TIME: Column<{ time: number }> = {
  title: "Time",
  render: ({ time }) => (
    <code class="muted">
      {days.format(time * 1000)} {formatTime(time)}
    </code>
  ),
};

function Target({ operation: { action, instance, destination } }: { operation: Operation }) {
  return (
    <span class="row">
      {instance ? <InstanceLink name={instance} /> : action === "erase" ? "all" : "any"}
      {destination && (
        <>
          →<InstanceLink name={destination} />
        </>
      )}
    </span>
  );
}

const OPERATIONS: Column<Operation>[] = [
  TIME,
  { title: "Action", render: ({ action }) => <strong>{action}</strong> },
  { title: "Prefix", render: ({ key }) => (key ? <PrefixLink blockKey={key} /> : MISSING) },
  { title: "Instance", render: (operation) => <Target operation={operation} /> },
  { title: "Caller", render: ({ caller }) => <Name text={caller || MISSING} /> },
  { title: "State", render: ({ state }) => <State state={state} /> },
  { title: "Result", kind: "text", render: (operation) => <Progress operation={operation} /> },
];

const EVENTS: Column<ClusterEvent>[] = [
  TIME,
  { title: "Severity", render: ({ severity }) => <State state={severity} /> },
  { title: "Instance", render: ({ instance }) => <InstanceLink name={instance} /> },
  { title: "Event", kind: "text", render: ({ message }) => message },
];

export function ActionsView() {
  const operations = usePagedQuery("ListOperations", { pageSize: 10 });
  const events = usePagedQuery("ListEvents", { pageSize: 15 });
  const noOperations = (
    <Empty title="No actions yet">
      Select a prefix in <a href={linkTo("placement")}>Placement</a> to pin, migrate or evict it. Drain an instance in{" "}
      <a href={linkTo("cluster")}>Cluster</a>.
    </Empty>
  );
  return (
    <>
      <Panel
        title="Audit log"
        tools={<ActionButton action={{ kind: "erase" }} />}
        note="Actions from the dashboard, the CLI or gRPC"
      >
        <Loaded query={operations}>
          {(data) => <Table columns={OPERATIONS} rows={data.operations} getKey={({ id }) => id} empty={noOperations} />}
        </Loaded>
        <Pager {...operations.pager} />
      </Panel>
      <Panel title="Events">
        <Loaded query={events}>
          {(data) => (
            <Table
              columns={EVENTS}
              rows={data.events}
              getKey={({ sequence }) => String(sequence)}
              empty={<Empty title="No events yet" />}
            />
          )}
        </Loaded>
        <Pager {...events.pager} />
      </Panel>
    </>
  );
}
