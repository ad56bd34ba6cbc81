import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { sum } from "../lib/collections";
import { formatTime, MISSING } from "../lib/format";
import { useStore } from "../lib/store";
import { resolveColor, theme } from "../lib/theme";
import { useWidth } from "../lib/useWidth";
import { Swatch } from "./basics";

const HEIGHT = 122;
const MAX_BAR_WIDTH = 40;
const MIN_SPAN_SECONDS = 60;
const MIN_STEP_SECONDS = 5;
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

export interface ChartSpec<Sample> {
  title: string;
  /** `read` returns undefined for an interval without observations, which leaves a gap. */
  series: { label: string; color?: string; read: (sample: Sample) => number | undefined }[];
  format: (value: number) => string;
  max?: number;
  isBytes?: boolean;
  /** Draws the series as the parts of one bar for each sample, the first at the bottom. */
  isStacked?: boolean;
  height?: number;
}

const getColor = <Sample,>(spec: ChartSpec<Sample>, index: number): string => spec.series[index]?.color ?? `category-${index}`;

function createSeries<Sample>(spec: ChartSpec<Sample>): uPlot.Series[] {
  const colors = spec.series.map((_, index) => resolveColor(getColor(spec, index)));
  if (spec.isStacked) {
    const paths = uPlot.paths.bars?.({ size: [0.85, MAX_BAR_WIDTH] });
    return colors.reverse().map((fill) => ({ fill, paths, width: 0, points: { show: false } }));
  }
  return colors.map((stroke, index) => ({
    stroke,
    width: 1.5,
    fill: index === 0 ? `${stroke}1f` : undefined,
    points: { show: false, fill: stroke, size: 4, filter: findIsolatedPoints },
  }));
}

/** Returns the values of each series. A stack is drawn as running totals, of which each covers the next larger one. */
function readValues<Sample>({ series, isStacked }: ChartSpec<Sample>, samples: Sample[]): (number | null)[][] {
  if (!isStacked) return series.map(({ read }) => samples.map((each) => read(each) ?? null));
  const readTotal = (sample: Sample, count: number) => sum(series.slice(0, count), ({ read }) => read(sample) ?? 0) || null;
  return series.map((_, index) => samples.map((each) => readTotal(each, series.length - index)));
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
    height: spec.height ?? HEIGHT,
    padding: [8, 26, 0, 0],
    legend: { show: false },
    cursor: { y: false, sync: { key: "time" }, drag: { x: false }, ...(spec.isStacked && { points: { show: false } }) },
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
    scales: {
      x: {
        range: (plot) => {
          const end = plot.data[0].at(-1) ?? Date.now() / 1000;
          const start = Math.min(plot.data[0][0] ?? end, end - MIN_SPAN_SECONDS);
          const margin = spec.isStacked ? (end - (plot.data[0].at(-2) ?? end - MIN_STEP_SECONDS)) / 2 : 0;
          return [start - margin, end + margin];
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
    series: [{}, ...createSeries(spec)],
  };
}

interface Props<Sample> {
  /** It must be a constant. */
  spec: ChartSpec<Sample>;
  samples: Sample[];
  /** What the caption shows while no sample is under the pointer. The default is the latest sample. */
  summary?: Sample;
}

/** Plots samples over time. */
export function Chart<Sample extends { time: number }>({ spec, samples, summary }: Props<Sample>) {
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
    plot.current?.setData([samples.map(({ time }) => time), ...readValues(spec, samples)]);
  }, [samples, spec, width, themeName]);

  const sample = hovered === null ? (summary ?? samples.at(-1)) : samples[hovered];
  const total = spec.isStacked && sample ? sum(spec.series, ({ read }) => read(sample) ?? 0) : 0;
  return (
    <figure class="panel chart" aria-label={spec.title}>
      <figcaption>
        <h2>
          {spec.title}
          {total > 0 && ` ${spec.format(total)}`}
        </h2>
        {spec.series.map(({ label, read }, index) => {
          const value = sample && read(sample);
          return (
            <span key={label}>
              <Swatch color={getColor(spec, index)} />
              <span class="muted">{label}</span> <strong>{value === undefined ? MISSING : spec.format(value)}</strong>
            </span>
          );
        })}
      </figcaption>
      <div ref={container} style={{ height: `${spec.height ?? HEIGHT}px` }} />
    </figure>
  );
}
