import { call } from "../../api/client";
import { useOverview } from "../../api/overview";
import { refreshAll, useQuery, useSubmit } from "../../api/queries";
import type { LinkIncident } from "../../api/schema";
import { Badge, Empty, Panel } from "../../components/basics";
import { ActiveFilter, Icon, Segmented } from "../../components/controls";
import { ErrorNotice, Loaded } from "../../components/status";
import { type Column, Table } from "../../components/Table";
import { compareNames } from "../../lib/collections";
import { formatAge, formatTime, pluralize } from "../../lib/format";
import { parseOption, useParams } from "../../lib/route";
import { HeatMap, MEASURES } from "./HeatMap";

const INCIDENTS: Column<LinkIncident>[] = [
  { title: "Opened", render: ({ time }) => <code class="muted">{formatTime(time)}</code> },
  { title: "Duration", kind: "number", render: ({ time, endTime }) => formatAge((endTime || Date.now() / 1000) - time) },
  { title: "State", render: ({ state }) => <Badge tone={state === "open" ? "bad" : "neutral"}>{state}</Badge> },
  { title: "At fault", render: ({ scope }) => (scope === "unknown" ? "cannot tell" : scope) },
  { title: "Cause", render: ({ cause }) => cause },
  {
    title: "Evidence",
    kind: "text",
    render: ({ summary, evidence }) => (
      <details>
        <summary>{summary}</summary>
        {evidence.map((line) => (
          <p key={line} class="muted">
            {line}
          </p>
        ))}
      </details>
    ),
  },
];

export function LinksView() {
  const params = useParams();
  const { isAdmin } = useOverview();
  const request = { instances: params.instance ? [params.instance] : [] };
  const query = useQuery("GetLinks", request, { keepPrevious: true });
  const probe = useSubmit(async () => {
    const [failure] = (await call("ProbeLinks", request)).matrix?.failures ?? [];
    refreshAll();
    if (failure) throw new Error(`${failure.instance}: ${failure.error}`);
  });
  const matrix = query.data?.matrix;
  const links = matrix?.links.toSorted((a, b) => compareNames(a.rail, b.rail)) ?? [];
  const degraded = links.filter(({ state }) => state === "degraded").map(({ rail }) => rail);
  const rails = Object.fromEntries(links.map(({ rail }) => [rail, degraded.includes(rail) ? `${rail} (!)` : rail]));
  const rail = parseOption(params.rail, rails, degraded[0] ?? links[0]?.rail ?? "");
  const measure = parseOption(params.measure, MEASURES, "bandwidth");
  const tools = (
    <>
      <ActiveFilter param="instance" />
      {rail && <Segmented label="Rail" param="rail" options={rails} value={rail} />}
      <Segmented label="Measure" param="measure" options={MEASURES} value={measure} />
      <button
        type="button"
        disabled={!isAdmin || probe.isBusy}
        title={isAdmin ? undefined : "Needs the admin key"}
        onClick={probe.submit}
      >
        {!isAdmin && <Icon name="lock" />}
        {probe.isBusy ? "Probing…" : "Probe now"}
      </button>
    </>
  );
  return (
    <>
      <Panel
        title="Link matrix"
        note={matrix && `${matrix.instances.length} of ${pluralize(matrix.numInstances, "sidecar")}`}
        tools={tools}
      >
        <ErrorNotice error={probe.error} />
        <Loaded query={{ data: matrix, error: query.error }}>
          {({ instances }) =>
            rail ? (
              <HeatMap instances={instances} links={links.filter((link) => link.rail === rail)} measure={measure} />
            ) : (
              <Empty title="No probes yet">Sidecars on the same host are probed only on request.</Empty>
            )
          }
        </Loaded>
      </Panel>
      {matrix && (
        <Panel
          title="Incidents"
          note={matrix.probeIntervalSeconds ? `Steering is ${matrix.steering ? "on" : "off"}` : "Link monitoring is off"}
        >
          <Table
            columns={INCIDENTS}
            rows={matrix.incidents}
            getKey={({ id }) => String(id)}
            empty={<Empty title="No incidents" />}
          />
        </Panel>
      )}
    </>
  );
}
