import { ActionButton } from "../actions/ActionButton";
import { useOverview } from "../api/overview";
import { usePagedQuery } from "../api/queries";
import type { Hold, TenantUsage } from "../api/schema";
import { Badge, Empty, Meter, Name, Panel, Swatch } from "../components/basics";
import { ActiveFilter, Filter, Pager } from "../components/controls";
import { Loaded } from "../components/status";
import { type Column, Table } from "../components/Table";
import { sum, unique } from "../lib/collections";
import {
  formatAge,
  formatBlockState,
  formatBytes,
  formatCode,
  formatCount,
  formatDuration,
  formatPercent,
  formatTenant,
  MISSING,
} from "../lib/format";
import { linkTo, useParams } from "../lib/route";

const NEAR_QUOTA = 0.9;

/** A hold with a cause is on blocks of the engine's own cache, which have no ranges in a pool. */
const listStates = ({ cause, ranges }: Hold) => (cause ? ["quarantined"] : unique(ranges.map(({ state }) => state)));

function formatDeadline(hold: Hold): string {
  if (hold.remainingSeconds !== undefined) return `in ${formatAge(hold.remainingSeconds)}`;
  return listStates(hold).includes("quarantined") ? "when writes stop" : "when the engine exits";
}

function Owner({ hold: { owner, requestId } }: { hold: Hold }) {
  return requestId ? (
    <a href={linkTo("requests", { id: requestId })}>
      <code>{owner}</code>
    </a>
  ) : (
    <code>{owner}</code>
  );
}

const HOLDS: Column<Hold>[] = [
  { title: "Owner", kind: "text", render: (hold) => <Owner hold={hold} /> },
  {
    title: "Pool",
    render: ({ instance, node }) => (
      <a href={linkTo("placement", { instance })}>
        <Name text={node} />
      </a>
    ),
  },
  { title: "Stage", render: ({ stage }) => formatCode(stage) || MISSING },
  {
    title: "State",
    render: (hold) =>
      listStates(hold).map((state) => (
        <span key={state}>
          <Swatch color={state} />
          {formatBlockState(state)}{" "}
        </span>
      )),
  },
  { title: "Peer", isSecondary: true, render: ({ peer }) => <Name text={peer || MISSING} /> },
  { title: "Blocks", kind: "number", render: ({ numBlocks }) => formatCount(numBlocks) },
  { title: "Held for", kind: "number", render: ({ heldSeconds }) => formatDuration(heldSeconds) },
  { title: "Deadline", kind: "number", render: formatDeadline },
];

const CAUSE: Column<Hold> = { title: "Failed load", kind: "text", render: ({ cause }) => cause || MISSING };

function TenantName({ usage: { tenant, label } }: { usage: TenantUsage }) {
  const { isAdmin } = useOverview();
  const name = <Name text={formatTenant(tenant)} />;
  return isAdmin && tenant ? (
    <span class="row">
      <a href={linkTo("placement", { tenant, color: "tenant" })}>{name}</a>
      <code class="muted" title="Label in metrics">
        {label}
      </code>
    </span>
  ) : (
    name
  );
}

function Quota({ usage }: { usage: TenantUsage }) {
  const quota = Number(usage.quotaBlocks);
  if (!quota) return <span class="muted">unlimited</span>;
  const fraction = Number(usage.numBlocks) / quota;
  return (
    <span class="gauge">
      <Meter fraction={fraction} color={fraction >= NEAR_QUOTA ? "owned" : "cached"} />
      {formatPercent(fraction)} of {formatCount(quota)}
    </span>
  );
}

function Misses({ usage }: { usage: TenantUsage }) {
  const reasons = Object.entries(usage.misses).sort((a, b) => Number(b[1]) - Number(a[1]));
  return (
    <span class="chips">
      {reasons.map(([reason, count]) => (
        <Badge key={reason}>
          {formatCount(Number(count))} {formatCode(reason)}
        </Badge>
      ))}
    </span>
  );
}

const getHitRatio = ({ numHitBlocks, misses }: TenantUsage) =>
  Number(numHitBlocks) / sum([numHitBlocks, ...Object.values(misses)], Number);

const TENANTS: Column<TenantUsage>[] = [
  { title: "Tenant", render: (usage) => <TenantName usage={usage} /> },
  { title: "Blocks", kind: "number", render: ({ numBlocks }) => formatCount(Number(numBlocks)) },
  { title: "Quota", render: (usage) => <Quota usage={usage} /> },
  { title: "KV sent", kind: "number", render: ({ sentBytes }) => formatBytes(Number(sentBytes)) },
  { title: "Hit ratio", kind: "number", render: (usage) => formatPercent(getHitRatio(usage)) },
  { title: "Missed blocks", kind: "text", render: (usage) => <Misses usage={usage} /> },
];

export function HoldsView() {
  const { instance, request } = useParams();
  const holds = usePagedQuery("ListHolds", { pageSize: 15, instance, requestId: request?.trim() });
  const tenants = usePagedQuery("ListTenants", { pageSize: 10, instance });
  const noHolds = request ? (
    <Empty title="No hold matches the filter" />
  ) : (
    <Empty title="No blocks are held">Requests and transfers hold blocks only while they are in flight.</Empty>
  );
  return (
    <>
      <Panel
        title="Tenants"
        note={tenants.data && formatCount(tenants.data.totalSize)}
        tools={
          <>
            <ActiveFilter param="instance" />
            <ActionButton action={{ kind: "erase" }} />
          </>
        }
      >
        <Loaded query={tenants}>
          {(data) => (
            <Table
              columns={TENANTS}
              rows={data.tenants}
              getKey={({ label }) => label}
              empty={
                <Empty title="No tenant has blocks yet">
                  A request names its tenant with the <code>x-kvferry-namespace</code> header or its API key.
                </Empty>
              }
            />
          )}
        </Loaded>
        <Pager {...tenants.pager} />
      </Panel>
      <Panel
        title="Holds"
        note={holds.data && formatCount(holds.data.totalSize)}
        tools={<Filter label="Filter by request ID" param="request" />}
      >
        <Loaded query={holds}>
          {(data) => (
            <Table
              columns={data.holds.some(({ cause }) => cause) ? [...HOLDS, CAUSE] : HOLDS}
              rows={data.holds}
              getKey={({ node, owner, grant }) => `${node} ${owner} ${grant}`}
              empty={noHolds}
            />
          )}
        </Loaded>
        <Pager {...holds.pager} />
      </Panel>
    </>
  );
}
