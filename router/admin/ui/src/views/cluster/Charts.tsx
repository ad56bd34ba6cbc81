import type { TimeSample } from "../../api/schema";
import { Empty } from "../../components/basics";
import { Chart, type ChartSpec } from "../../components/Chart";
import { formatCompact, formatDuration, formatPercent, formatRate } from "../../lib/format";
import { TimeWindow } from "../TimeWindow";

const plot = (label: string, field: Exclude<keyof TimeSample, "latency">) => ({
  label,
  read: (sample: TimeSample) => sample[field],
});

const CHARTS: ChartSpec<TimeSample>[] = [
  { title: "Cache hit ratio", series: [plot("of prompt tokens", "hitRatio")], format: formatPercent, max: 1 },
  { title: "TTFT", series: [plot("p50", "ttftP50Seconds"), plot("p99", "ttftP99Seconds")], format: formatDuration },
  { title: "TPOT", series: [plot("p50", "tpotP50Seconds"), plot("p99", "tpotP99Seconds")], format: formatDuration },
  { title: "Requests/s", series: [plot("all", "requestsPerSecond"), plot("errors", "errorsPerSecond")], format: formatCompact },
  {
    title: "Tokens/s",
    series: [plot("prompt", "promptTokensPerSecond"), plot("output", "outputTokensPerSecond")],
    format: formatCompact,
  },
  { title: "KV transfer", series: [plot("prefill to decode", "transferBytesPerSecond")], format: formatRate, isBytes: true },
];

export function Charts() {
  return (
    <TimeWindow title="Traffic">
      {({ samples }, windowLabel) =>
        samples.every((each) => each.requestsPerSecond === 0) ? (
          <div class="panel">
            <Empty title={`No requests finished in the last ${windowLabel}`}>
              Hit ratio, latency and throughput appear here once there is traffic. Requests that bypass kvferry's routers are not
              counted.
            </Empty>
          </div>
        ) : (
          <div class="charts">
            {CHARTS.map((spec) => (
              <Chart key={spec.title} spec={spec} samples={samples} />
            ))}
          </div>
        )
      }
    </TimeWindow>
  );
}
