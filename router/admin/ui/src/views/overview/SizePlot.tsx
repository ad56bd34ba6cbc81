import type { SizePrediction } from "../../api/schema";
import { Empty } from "../../components/basics";
import { formatBytes, formatPercent } from "../../lib/format";
import { useWidth } from "../../lib/useWidth";

const [HEIGHT, TOP, BOTTOM] = [146, 20, 108];

function describeDoubling(predictions: SizePrediction[]): string {
  const [now, doubled] = [1, 2].map((factor) => predictions.find((each) => each.sizeFactor === factor)?.hitRatio);
  if (now === undefined || doubled === undefined) return "";
  const [before, after] = [formatPercent(now), formatPercent(doubled)];
  return doubled - now < 0.01
    ? "Twice the memory would not raise the hit ratio."
    : `Twice the memory would raise the hit ratio from ${before} to ${after}.`;
}

/** Plots the hit ratio over the stores' size. The sizes are evenly spaced, because each is twice the one before. */
function Plot({ predictions, storeBytes }: { predictions: SizePrediction[]; storeBytes: number }) {
  const [container, width] = useWidth<HTMLDivElement>();
  const points = predictions.map(({ sizeFactor, hitRatio }, index) => ({
    x: ((index + 0.5) * width) / predictions.length,
    y: BOTTOM - hitRatio * (BOTTOM - TOP),
    size: formatBytes(sizeFactor * storeBytes),
    ratio: formatPercent(hitRatio),
    sizeFactor,
  }));
  const label = points.map(({ size, ratio }) => `${ratio} with ${size}`).join(", ");
  return (
    <div ref={container}>
      <svg class="size-plot" width="100%" height={HEIGHT} role="img" aria-label={label}>
        <path class="grid" d={`M0 ${TOP}H${width}M0 ${BOTTOM}H${width}`} />
        <polyline points={points.map(({ x, y }) => `${x},${y}`).join(" ")} />
        {points.map(({ x, y, size, ratio, sizeFactor }) => (
          <g key={sizeFactor} data-current={sizeFactor === 1}>
            <circle cx={x} cy={y} r={4} />
            <text x={x} y={y - 10}>
              {ratio}
            </text>
            <text x={x} y={BOTTOM + 18}>
              {size}
            </text>
            <text x={x} y={BOTTOM + 34}>
              {sizeFactor === 1 ? "now" : `${sizeFactor}×`}
            </text>
          </g>
        ))}
      </svg>
    </div>
  );
}

export function SizePlot({ predictions, storeBytes }: { predictions: SizePrediction[]; storeBytes: number }) {
  if (predictions.length === 0)
    return (
      <Empty title="No prediction yet">
        It appears once a KV store has served lookups. A sidecar has a store if <code>store_bytes</code> is set.
      </Empty>
    );
  return (
    <div class="stack padded">
      <Plot predictions={predictions} storeBytes={storeBytes} />
      <p>{describeDoubling(predictions)}</p>
      <p>This is for host memory alone. Hits that the engine or a disk already serves would save no further prefill.</p>
    </div>
  );
}
