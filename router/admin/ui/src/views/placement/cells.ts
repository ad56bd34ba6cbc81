// Decodes a BlockMap and decides what each cell looks like. Pure.
import type { BlockMap, LocatePrefixResponse } from "../../api/schema";
import type { LegendEntry } from "../../components/basics";
import { clamp, compareNames, unique } from "../../lib/collections";
import {
  formatAge,
  formatBlockState,
  formatCompact,
  formatCount,
  formatPercent,
  formatTenant,
  shortenKey,
} from "../../lib/format";

export const COLOR_MODES = { state: "State", tenant: "Tenant", age: "Age", heat: "Heat" };
export type ColorMode = keyof typeof COLOR_MODES;

const STATES = ["empty", "cached", "pinned", "leased", "owned", "quarantined"];
const UNKNOWN = 255;
const NUM_TENANT_COLORS = 8;
const MIN_ZOOM_BLOCKS = 64;
const EMPTY = { label: "empty", color: "empty" };

const AGE_STEPS = [
  { below: 10, label: "used < 10 s ago", color: "ramp-4" },
  { below: 60, label: "< 1 min", color: "ramp-3" },
  { below: 600, label: "< 10 min", color: "ramp-2" },
  { below: 3600, label: "< 1 h", color: "ramp-1" },
  { below: Infinity, label: "older", color: "ramp-0" },
];
const HEAT_STEPS = [
  { below: 1, label: "no hits", color: "ramp-0" },
  { below: 4, label: "1–3", color: "ramp-1" },
  { below: 16, label: "4–15", color: "ramp-2" },
  { below: 64, label: "16–63", color: "ramp-3" },
  { below: Infinity, label: "64 or more", color: "ramp-4" },
];

/** The slots [start, end). */
export interface Span {
  start: number;
  end: number;
}

export interface Cell extends Span {
  fill: number;
  state: string;
  tenant?: string;
  age?: number;
  heat?: number;
  key?: string;
}

export interface Palette {
  legend: LegendEntry[];
  getColor: (cell: Cell) => string;
}

const decodeLogScale = (byte: number) => (byte < UNKNOWN ? Math.round(2 ** (byte / 8) - 1) : undefined);

export function decodeCells(map: BlockMap): Cell[] {
  const [fill, state, tenant, age, heat] = [
    atob(map.fill),
    atob(map.state),
    atob(map.tenantIndex),
    atob(map.age),
    atob(map.heat),
  ];
  return Array.from(fill, (_, index) => ({
    start: map.start + index * map.blocksPerCell,
    end: Math.min(map.start + (index + 1) * map.blocksPerCell, map.end),
    fill: fill.charCodeAt(index) / 255,
    state: STATES[state.charCodeAt(index)] ?? "other",
    tenant: map.tenants[tenant.charCodeAt(index)],
    age: decodeLogScale(age.charCodeAt(index)),
    heat: decodeLogScale(heat.charCodeAt(index)),
    key: map.keys[index],
  }));
}

/** Gives colors to the tenants with the most cells. A tenant keeps its color from `previous`, so that colors do not jump. */
export function assignTenantColors(maps: BlockMap[], previous: ReadonlyMap<string, string>): Map<string, string> {
  const counts = new Map<string, number>();
  for (const { tenant } of maps.flatMap(decodeCells)) {
    if (tenant !== undefined) counts.set(tenant, (counts.get(tenant) ?? 0) + 1);
  }
  const largest = [...counts]
    .sort((a, b) => b[1] - a[1])
    .slice(0, NUM_TENANT_COLORS)
    .map(([name]) => name)
    .sort(compareNames);
  const taken = unique(largest.map((name) => previous.get(name)));
  const spare = Array.from({ length: NUM_TENANT_COLORS }, (_, index) => `category-${index}`).filter(
    (each) => !taken.includes(each),
  );
  return new Map(largest.map((name) => [name, previous.get(name) ?? spare.shift() ?? "other"]));
}

export function createPalette(mode: ColorMode, tenantColors: ReadonlyMap<string, string>): Palette {
  if (mode === "state")
    return { legend: STATES.map((state) => ({ label: formatBlockState(state), color: state })), getColor: (cell) => cell.state };
  if (mode === "tenant") {
    const tenants = [...tenantColors].map(([name, color]) => ({ label: formatTenant(name), color }));
    return {
      legend: [EMPTY, ...tenants, { label: "other or unknown", color: "other" }],
      getColor: ({ tenant }) => (tenant !== undefined && tenantColors.get(tenant)) || "other",
    };
  }
  const steps = mode === "age" ? AGE_STEPS : HEAT_STEPS;
  return {
    legend: [EMPTY, ...steps, { label: "unknown", color: "other" }],
    getColor: (cell) => steps.find(({ below }) => (cell[mode] ?? Infinity) < below)?.color ?? "other",
  };
}

export function findMatch(located: LocatePrefixResponse | undefined, instance: string, tier: string) {
  return located?.matches.find((each) => each.instance === instance)?.tiers.find((each) => each.tier === tier);
}

/** Returns the indices of the cells that overlap any of the ranges. */
export function findCells(map: BlockMap, ranges: Span[]): Set<number> {
  const indices = new Set<number>();
  for (const range of ranges) {
    const [start, end] = [Math.max(range.start, map.start) - map.start, Math.min(range.end, map.end) - map.start];
    if (start >= end) continue;
    for (let index = Math.floor(start / map.blocksPerCell); index * map.blocksPerCell < end; index++) indices.add(index);
  }
  return indices;
}

/** Returns about `size` slots around `center`, shifted to lie within a tier of `numBlocks`. */
export function centerSpan(center: number, size: number, numBlocks: number): Span {
  const length = Math.min(Math.max(Math.round(size), MIN_ZOOM_BLOCKS), numBlocks);
  const start = clamp(Math.round(center - length / 2), 0, numBlocks - length);
  return { start, end: start + length };
}

export function formatSpan({ start, end }: Span): string {
  return end - start === 1 ? `Block ${formatCount(start)}` : `Blocks ${formatCount(start)}–${formatCount(end - 1)}`;
}

export function describeCell(cell: Cell): string[] {
  if (cell.fill === 0) return ["empty"];
  const isGroup = cell.end - cell.start > 1;
  return [
    isGroup ? `${formatBlockState(cell.state)}, ${formatPercent(cell.fill)} used` : formatBlockState(cell.state),
    cell.tenant !== undefined && `Tenant: ${formatTenant(cell.tenant)}`,
    cell.age !== undefined && `Last used: ${formatAge(cell.age)} ago`,
    cell.heat !== undefined && `Hits: ${isGroup && cell.heat > 0 ? "up to " : ""}${formatCompact(cell.heat)}`,
    cell.key && `Key: ${shortenKey(cell.key)}`,
  ].flatMap((line) => line || []);
}
