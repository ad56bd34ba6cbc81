import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { formatTime, MISSING } from "../lib/format";
import { useStore } from "../lib/store";
import { resolveColor, theme } from "../lib/theme";
import { useWidth } from "../lib/useWidth";
import { Swatch } from "./basics";

const HEIGHT = 122;
const MIN_SPAN_SECONDS = 60;
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

export interface ChartSpec<Sample> {
  title: string;
  /** `read` returns undefined for an interval without observations, which leaves a gap. */
  series: { label: string; read: (sample: Sample) => number | undefined }[];
  format: (value: number) => string;
  max?: number;
  isBytes?: boolean;
}

/** Returns the points that have no neighbor, and that a line would therefore not show. */
function findIsolatedPoints(plot: uPlot, series: number): number[] {
  const values = [...(plot.data[series] ?? [])];
  return values.flatMap((value, index) => (value != null && values[index - 1] == null && values[index + 1] == null ? index : []));
}

function createOptions<Sample>(spec: ChartSpec<Sample>, width: number, onHover: (index: number | null) => void): uPlot.Options {
  const axis = {
    stroke: resolveColor("muted"),
    font: `11px ${getComputedStyle(document.body).fontFamily}`,
    ticks: { show: false },
  };
  return {
    width,
    height: HEIGHT,
    padding: [8, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, sync: { key: "time" }, drag: { x: false } },
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
    scales: {
      x: {
        range: (plot) => {
          const end = plot.data[0].at(-1) ?? Date.now() / 1000;
          return [Math.min(plot.data[0][0] ?? end, end - MIN_SPAN_SECONDS), end];
        },
      },
      y: { range: (_plot, _min, max) => [0, spec.max ?? (max * 1.15 || 1)] },
    },
    axes: [
      { ...axis, size: 24, space: 80, grid: { show: false }, values: (_plot, ticks) => ticks.map(formatTime) },
      {
        ...axis,
        size: spec.isBytes ? 74 : 58,
        space: 24,
        ...(spec.isBytes && { incrs: BINARY_STEPS }),
        grid: { stroke: resolveColor("line"), width: 1 },
        values: (_plot, ticks) => ticks.map(spec.format),
      },
    ],
    series: [
      {},
      ...spec.series.map((_, index) => {
        const stroke = resolveColor(`category-${index}`);
        return {
          stroke,
          width: 1.5,
          fill: index === 0 ? `${stroke}1f` : undefined,
          points: { show: false, fill: stroke, size: 4, filter: findIsolatedPoints },
        };
      }),
    ],
  };
}

/** Plots samples over time. The caption shows the latest values, or those under the pointer. `spec` must be a constant. */
export function Chart<Sample extends { time: number }>({ spec, samples }: { spec: ChartSpec<Sample>; samples: Sample[] }) {
  const [container, width] = useWidth<HTMLDivElement>();
  const plot = useRef<uPlot | null>(null);
  const [hovered, setHovered] = useState<number | null>(null);
  const themeName = useStore(theme);

  useLayoutEffect(() => {
    if (!container.current || !width) return;
    plot.current = new uPlot(createOptions(spec, width, setHovered), [[], ...spec.series.map(() => [])], container.current);
    return () => {
      plot.current?.destroy();
      plot.current = null;
    };
  }, [spec, width, themeName]);

  useLayoutEffect(() => {
    plot.current?.setData([
      samples.map(({ time }) => time),
      ...spec.series.map(({ read }) => samples.map((each) => read(each) ?? null)),
    ]);
  }, [samples, spec, width, themeName]);

  const sample = samples.at(hovered ?? -1);
  return (
    <figure class="panel chart">
      <figcaption>
        <h2>{spec.title}</h2>
        {spec.series.map(({ label, read }, index) => {
          const value = sample && read(sample);
          return (
            <span key={label}>
              <Swatch color={`category-${index}`} />
              <span class="muted">{label}</span> <strong>{value === undefined ? MISSING : spec.format(value)}</strong>
            </span>
          );
        })}
      </figcaption>
      <div ref={container} style={{ height: `${HEIGHT}px` }} />
    </figure>
  );
}
