import type { RailLink } from "../../api/schema";
import { Legend, NodeName } from "../../components/basics";
import { compareNames } from "../../lib/collections";
import { formatAge, formatDuration } from "../../lib/format";
import { linkWith } from "../../lib/route";

export const MEASURES = { bandwidth: "Bandwidth", latency: "Latency" };
type Measure = keyof typeof MEASURES;

/** How many times worse than the rail's median a link must be to reach each further color. Latency varies more. */
const STEPS: Record<Measure, number[]> = { bandwidth: [1.25, 2, 4, 8], latency: [2, 4, 10, 100] };

/** Uses decimal units, like line rates and the evidence of incidents. */
function formatRate(bytesPerSecond: number): string {
  const power = [3, 2, 1].find((each) => bytesPerSecond >= 1000 ** each) ?? 0;
  return `${(bytesPerSecond / 1000 ** power).toFixed(1)} ${["B", "kB", "MB", "GB"][power]}/s`;
}

const getCost = (link: RailLink, measure: Measure): number =>
  link.error ? Infinity : measure === "latency" ? link.latencySeconds : 1 / link.bytesPerSecond;

function describe(link: RailLink): string {
  return [
    `${link.sender} ${link.senderPort} → ${link.receiver} ${link.receiverPort}`,
    link.error || `${formatRate(link.bytesPerSecond)}, ${formatDuration(link.latencySeconds)} round trip`,
    `Expected when idle: ${formatRate(link.expectedBytesPerSecond)}`,
    `Other traffic: ${formatRate(link.crossBytesPerSecond)}`,
    `Probed ${formatAge(link.ageSeconds)} ago`,
  ].join("\n");
}

function Cell({ link, measure, median }: { link: RailLink | undefined; measure: Measure; median: number }) {
  if (!link) return <td />;
  const level = STEPS[measure].filter((step) => getCost(link, measure) >= step * median).length;
  const value = measure === "latency" ? formatDuration(link.latencySeconds) : formatRate(link.bytesPerSecond);
  return (
    <td data-level={level} style={{ background: `var(--ramp-${level})` }} title={describe(link)}>
      {link.error ? "failed" : value}
      {(link.avoided || link.state !== "healthy") && <strong>{link.avoided ? "avoided" : link.state}</strong>}
    </td>
  );
}

function Heading({ name, scope }: { name: string; scope: "row" | "col" }) {
  return (
    <th scope={scope}>
      <a href={linkWith({ instance: name })}>
        <NodeName text={name} />
      </a>
    </th>
  );
}

/** Shows one rail with senders as rows and receivers as columns, so that a faulty port appears as a stripe. */
export function HeatMap({ instances, links, measure }: { instances: string[]; links: RailLink[]; measure: Measure }) {
  const names = instances.toSorted(compareNames);
  const cells = new Map(links.map((link) => [`${link.sender}\n${link.receiver}`, link]));
  const costs = links.flatMap((link) => (link.error ? [] : [getCost(link, measure)])).sort((a, b) => a - b);
  const median = costs[Math.floor((costs.length - 1) / 2)] ?? 0;
  const labels = ["Near the median", ...STEPS[measure].map((step) => `${step}× slower`)];
  return (
    <div class="heat-map">
      <div>
        <table>
          <thead>
            <tr>
              <td class="muted">from ↓ to →</td>
              {names.map((name) => (
                <Heading key={name} name={name} scope="col" />
              ))}
            </tr>
          </thead>
          <tbody>
            {names.map((sender) => (
              <tr key={sender}>
                <Heading name={sender} scope="row" />
                {names.map((receiver) => (
                  <Cell key={receiver} link={cells.get(`${sender}\n${receiver}`)} measure={measure} median={median} />
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      <Legend
        entries={[...labels.map((label, level) => ({ label, color: `ramp-${level}` })), { label: "Not probed", color: "empty" }]}
      />
    </div>
  );
}
