import { useOverview } from "../../api/overview";
import type { ErrorCount, GetTimeSeriesResponse, ModelTraffic, TimeSample } from "../../api/schema";
import { Badge, Meter, Name, Panel, Stat } from "../../components/basics";
import { Chart, type ChartSpec } from "../../components/Chart";
import { type Column, Table } from "../../components/Table";
import { sum } from "../../lib/collections";
import { formatAge, formatCode, formatCompact, formatCount, formatPercent, MISSING, pluralize } from "../../lib/format";
import { linkTo, linkWith, route, useParams } from "../../lib/route";

const RATE: ChartSpec<TimeSample> = {
  title: "Requests/s",
  series: [
    { label: "all", read: (each) => each.requestsPerSecond },
    { label: "429", color: "category-1", read: (each) => each.rejectionsPerSecond },
    { label: "5xx", color: "quarantined", read: (each) => each.serverErrorsPerSecond },
  ],
  format: formatCompact,
};

const QUEUE: ChartSpec<TimeSample> = {
  title: "Queue",
  series: [{ label: "waiting requests", color: "category-3", read: (each) => each.numQueued }],
  format: formatCompact,
};

function Pool({ numReady, pressure }: { numReady?: number; pressure?: number }) {
  if (numReady === 0) return <Badge tone="bad">no instance</Badge>;
  if (pressure === undefined) return <>{MISSING}</>;
  return (
    <span class="gauge">
      <Meter fraction={pressure} color={pressure >= 1 ? "owned" : "cached"} />
      <span>
        {pressure.toFixed(2)} <span class="muted">on {pluralize(numReady ?? 0, "instance")}</span>
      </span>
    </span>
  );
}

/** Shows the pressure on one phase. Instances with the other duty count only if no others can do the work. */
function Phase({ row, duty }: { row: ModelTraffic; duty: "prefill" | "decode" }) {
  const others = useOverview().instances.filter((each) => each.model === row.model && each.duty && each.duty !== duty);
  const numAble = duty === "prefill" ? row.numPrefillInstances : row.numDecodeInstances;
  const numReady = numAble && numAble > others.length ? numAble - others.length : numAble;
  return <Pool numReady={numReady} pressure={duty === "prefill" ? row.prefillPressure : row.decodePressure} />;
}

const WHOLE_POOL: Column<ModelTraffic> = {
  title: "Whole pool",
  kind: "number",
  render: ({ bothPressure }) => bothPressure?.toFixed(2) ?? MISSING,
};

const MODEL_COLUMNS: Column<ModelTraffic>[] = [
  {
    title: "Model",
    render: ({ model }) => (
      <a href={linkWith({ model })}>
        <Name text={model} />
      </a>
    ),
  },
  { title: "Requests", kind: "number", render: (each) => formatCount(each.numRequests), sortBy: (each) => each.numRequests },
  { title: "Failed", kind: "number", render: (each) => formatPercent(each.numFailed / each.numRequests) },
  { title: "Queued", kind: "number", render: (each) => formatCount(each.numQueued), sortBy: (each) => each.numQueued },
  {
    title: "Longest wait",
    kind: "number",
    isSecondary: true,
    render: (each) => (each.numQueued ? formatAge(each.longestWaitSeconds) : MISSING),
  },
  { title: "Prefill pressure", render: (each) => <Phase row={each} duty="prefill" /> },
  { title: "Decode pressure", render: (each) => <Phase row={each} duty="decode" /> },
];

const ERROR_COLUMNS: Column<ErrorCount>[] = [
  {
    title: "Cause",
    render: ({ outcome, failure }) => (
      <Badge tone={failure && (failure.status === 429 || failure.status >= 500) ? "bad" : "neutral"}>
        {failure?.status} {formatCode(outcome)}
      </Badge>
    ),
  },
  { title: "Model", render: ({ model }) => <Name text={model} /> },
  { title: "Limit", kind: "text", render: ({ failure }) => failure?.limit || MISSING },
  {
    title: "Requests",
    kind: "number",
    render: ({ model, requestId, numRequests }) => (
      <a href={linkTo("requests", { failed: "1", model, tenant: route.value.params.tenant, id: requestId })}>
        {formatCount(numRequests)}
      </a>
    ),
  },
  { title: "Latest message", kind: "text", render: ({ failure }) => failure?.message },
];

function useModels(series: GetTimeSeriesResponse): ModelTraffic[] {
  const { model } = useParams();
  // During a rollout, a router of an earlier release may respond without them.
  return (series.models ?? []).filter((each) => !model || each.model === model);
}

export function TrafficStats({ series }: { series: GetTimeSeriesResponse }) {
  const models = useModels(series);
  const numRequests = sum(models, (each) => each.numRequests);
  const numFailed = sum(models, (each) => each.numFailed);
  const numQueued = sum(models, (each) => each.numQueued);
  const findMax = (read: (each: ModelTraffic) => number | undefined) => Math.max(0, ...models.map((each) => read(each) ?? 0));
  // Duties shift between the phases, so only the pressure on their whole pool tells whether it is too small.
  const pressures = {
    decode: findMax((each) => (each.bothPressure === undefined ? each.decodePressure : 0)),
    prefill: findMax((each) => (each.bothPressure === undefined ? each.prefillPressure : 0)),
    "whole pool": findMax((each) => each.bothPressure),
  };
  const highest = Math.max(...Object.values(pressures));
  const busiest = Object.entries(pressures).find(([, pressure]) => pressure === highest)?.[0];
  return (
    <>
      <Stat label="Request rate" detail={`${formatCompact(numRequests)} in all`}>
        {formatCompact(numRequests / (series.coveredSeconds || 1))}/s
      </Stat>
      <Stat label="Failed (429, 5xx)" detail={numFailed > 0 && pluralize(numFailed, "request")}>
        {formatPercent(numFailed / numRequests)}
      </Stat>
      <Stat label="Queued now" detail={numQueued > 0 && `for up to ${formatAge(findMax((each) => each.longestWaitSeconds))}`}>
        {formatCount(numQueued)}
      </Stat>
      <Stat label="Highest pressure" detail={highest > 0 && busiest}>
        {highest.toFixed(2)}
      </Stat>
    </>
  );
}

export function Traffic({ series, windowLabel }: { series: GetTimeSeriesResponse; windowLabel: string }) {
  const models = useModels(series);
  const columns = models.some((each) => each.bothPressure !== undefined) ? [...MODEL_COLUMNS, WHOLE_POOL] : MODEL_COLUMNS;
  return (
    <>
      {series.samples.some((each) => each.requestsPerSecond || each.numQueued) && (
        <div class="charts">
          <Chart spec={RATE} samples={series.samples} />
          <Chart spec={QUEUE} samples={series.samples} />
        </div>
      )}
      {series.errors?.length > 0 && (
        <Panel title="Errors by cause" note={`In the last ${windowLabel}`}>
          <Table
            columns={ERROR_COLUMNS}
            rows={series.errors}
            getKey={({ model, outcome, failure }) => `${model} ${outcome} ${failure?.status} ${failure?.limit}`}
            pageSize={5}
          />
        </Panel>
      )}
      {models.length > 0 && (
        <Panel title="Models" note="Requests start to wait at a pressure of 1">
          <Table columns={columns} rows={models} getKey={({ model }) => model} pageSize={10} />
        </Panel>
      )}
    </>
  );
}
