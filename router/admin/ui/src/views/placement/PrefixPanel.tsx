import { useOverview } from "../../api/overview";
import { usePagedQuery } from "../../api/queries";
import type { Prefix } from "../../api/schema";
import { Badge, Empty, Name, NodeName, Panel } from "../../components/basics";
import { ActiveFilter, Pager, Segmented, Toggle } from "../../components/controls";
import { Loaded } from "../../components/status";
import { type Column, Table } from "../../components/Table";
import { formatAge, formatBytes, formatCount, formatTenant, MISSING, shortenKey } from "../../lib/format";
import { linkWith, parseOption, useParams } from "../../lib/route";

const ORDERS = { recent: "Recent", size: "Largest", hits: "Most hits" };
const MAX_REPLICAS = 2;

function Key({ prefix: { key, pin, numBranches } }: { prefix: Prefix }) {
  return (
    <span class="row">
      {key ? (
        <a href={linkWith({ prefix: key, request: "" })} title={key}>
          <code>{shortenKey(key)}</code>
        </a>
      ) : (
        <span class="muted" title="Block keys need the admin key">
          hidden
        </span>
      )}
      {pin && <Badge tone="info">{pin} pin</Badge>}
      {numBranches > 1 && <Badge>{formatCount(numBranches)} branches</Badge>}
    </span>
  );
}

function Replicas({ prefix }: { prefix: Prefix }) {
  const names = prefix.replicas.map(({ instance, tier }) => (tier === "host" ? instance : `${instance} (${tier})`));
  return (
    <span class="chips" title={names.join(", ")}>
      {names.slice(0, MAX_REPLICAS).map((name) => (
        <Badge key={name}>
          <NodeName text={name} />
        </Badge>
      ))}
      {names.length > MAX_REPLICAS && <Badge>+{names.length - MAX_REPLICAS}</Badge>}
    </span>
  );
}

const COLUMNS: Column<Prefix>[] = [
  { title: "Key", render: (prefix) => <Key prefix={prefix} /> },
  { title: "Tenant", render: ({ tenant }) => (tenant === undefined ? MISSING : <Name text={formatTenant(tenant)} />) },
  { title: "Model", isSecondary: true, render: ({ model }) => <Name text={model} /> },
  { title: "Tokens", kind: "number", render: ({ numTokens }) => formatCount(numTokens) },
  { title: "Blocks", kind: "number", isSecondary: true, render: ({ numBlocks }) => formatCount(numBlocks) },
  { title: "Size", kind: "number", render: ({ sizeBytes }) => formatBytes(Number(sizeBytes)) },
  { title: "Hits", kind: "number", render: ({ numHits }) => formatCount(numHits) },
  { title: "Idle", kind: "number", render: ({ idleSeconds }) => (idleSeconds === undefined ? MISSING : formatAge(idleSeconds)) },
  { title: "Replicas", kind: "text", render: (prefix) => <Replicas prefix={prefix} /> },
];

export function PrefixPanel({ selected }: { selected?: string }) {
  const { instance, tenant, pinned, order } = useParams();
  const hasStore = useOverview().instances.some(({ tiers }) => tiers.some(({ tier }) => tier === "host"));
  const orderBy = parseOption(order, ORDERS, "recent");
  const query = usePagedQuery("ListPrefixes", { pageSize: 15, instance, tenant, orderBy, pinnedOnly: Boolean(pinned) });
  const empty =
    instance || tenant || pinned ? (
      <Empty title="No prefix matches the filters" />
    ) : (
      <Empty title="No stored prefixes">
        {hasStore ? (
          "A prompt appears here once it has filled at least one block."
        ) : (
          <>
            No instance has a KV store. Enable it with <code>--store-bytes</code>.
          </>
        )}
      </Empty>
    );
  return (
    <Panel
      title="Prefixes"
      note={instance && `on ${instance}`}
      tools={
        <>
          <ActiveFilter param="tenant" />
          <Toggle label="Pinned only" param="pinned" />
          <Segmented label="Order" param="order" options={ORDERS} value={orderBy} />
        </>
      }
    >
      <Loaded query={query}>
        {({ prefixes }) => (
          <Table columns={COLUMNS} rows={prefixes} getKey={({ key }) => key} selected={selected || undefined} empty={empty} />
        )}
      </Loaded>
      <Pager {...query.pager} />
    </Panel>
  );
}
