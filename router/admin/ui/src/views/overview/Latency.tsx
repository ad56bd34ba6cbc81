import type { GetTimeSeriesResponse, LatencyHistogram, SlowPath, TimeSample } from "../../api/schema";
import { Empty, Notice, Panel } from "../../components/basics";
import { Chart, type ChartSpec } from "../../components/Chart";
import { type Column, Table } from "../../components/Table";
import { formatCode, formatCount, formatDuration, formatSentence } from "../../lib/format";
import { TTFT_STAGES } from "../../lib/stages";

type Sample = Pick<TimeSample, "time" | "latency">;

const HEIGHT = 170;
const BUCKET_RATIO = 1.05;

const findMean = (histogram?: LatencyHistogram) => (histogram?.count ? histogram.sumSeconds / histogram.count : undefined);

function findP99(histogram?: LatencyHistogram): number | undefined {
  if (!histogram) return undefined;
  const keys = Object.keys(histogram.buckets).map(Number);
  let count = 0;
  for (const key of keys.sort((a, b) => a - b)) {
    count += histogram.buckets[key] ?? 0;
    if (count >= 0.99 * histogram.count) return BUCKET_RATIO ** key;
  }
  return undefined;
}

// Means add up, and quantiles do not.
const TTFT: ChartSpec<Sample> = {
  title: "Mean TTFT",
  series: Object.entries(TTFT_STAGES).map(([label, color]) => ({
    label,
    color,
    read: ({ latency }) => (latency?.ttft?.count ? (latency.ttftStageSeconds[label] ?? 0) / latency.ttft.count : undefined),
  })),
  format: formatDuration,
  isStacked: true,
  height: HEIGHT,
};

const TPOT: ChartSpec<Sample> = {
  title: "TPOT",
  series: [
    { label: "mean", read: ({ latency }) => findMean(latency?.tpot) },
    { label: "p99", read: ({ latency }) => findP99(latency?.tpot) },
  ],
  format: formatDuration,
  height: HEIGHT,
};

const COLUMNS: Column<SlowPath>[] = [
  { title: "Path", kind: "text", render: ({ title }) => title },
  { title: "Cause", render: ({ cause }) => formatCode(cause) },
  { title: "Requests", kind: "number", render: ({ numRequests }) => formatCount(numRequests) },
  { title: "Meaning", kind: "text", render: ({ description }) => description && formatSentence(description) },
];

function Plots({ series: { samples, stepSeconds, latency } }: { series: GetTimeSeriesResponse }) {
  // The last sample ends early, and the smallest distance between two samples sets the width of all bars.
  const steps: Sample[] = samples.map((each) => ({ ...each, time: Math.ceil(each.time / stepSeconds) * stepSeconds }));
  const summary = { time: 0, latency };
  return (
    <div class="latency">
      <Chart spec={TTFT} samples={steps} summary={summary} />
      <Chart spec={TPOT} samples={steps} summary={summary} />
    </div>
  );
}

export function Latency({ series, windowLabel }: { series: GetTimeSeriesResponse; windowLabel: string }) {
  return (
    <>
      {series.latency?.ttft?.count ? (
        <Plots series={series} />
      ) : (
        <div class="panel">
          <Empty title={`No streamed requests finished in the last ${windowLabel}`}>
            TTFT and TPOT need a streamed response. Requests that bypass kvferry's routers are not counted.
          </Empty>
        </div>
      )}
      {/* During a rollout, a router of an earlier release may respond without these fields. */}
      {series.advice?.map((advice) => (
        <Notice key={advice} tone="warn">
          {advice}
        </Notice>
      ))}
      {series.slowPaths?.length > 0 && (
        <Panel title="Slow paths" note={`Requests that missed an optimization in the last ${windowLabel}`}>
          <Table columns={COLUMNS} rows={series.slowPaths} getKey={({ metric, cause }) => `${metric} ${cause}`} />
        </Panel>
      )}
    </>
  );
}
