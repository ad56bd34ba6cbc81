export const MISSING = "–";

const integers = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const compact = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const round = (value: number): number => (value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

export const formatCount = (count: number): string => integers.format(count);
export const formatCompact = (value: number): string => compact.format(value);
export const pluralize = (count: number, noun: string): string => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
export const formatTime = (unixSeconds: number): string => new Date(unixSeconds * 1000).toTimeString().slice(0, 8);
export const formatRate = (bytesPerSecond: number): string => `${formatBytes(bytesPerSecond)}/s`;
export const formatTenant = (namespace: string): string => namespace || "(default)";
export const shortenKey = (key: string): string => key.slice(0, 12);

export function formatPercent(ratio: number): string {
  if (!Number.isFinite(ratio)) return MISSING;
  return ratio > 0 && ratio < 0.005 ? "<1%" : `${Math.round(ratio * 100)}%`;
}

export function formatBytes(bytes: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  return `${round(bytes / 1024 ** power)} ${units[power]}`;
}

export function formatDuration(seconds: number): string {
  if (seconds <= 0) return "0";
  if (seconds < 1e-3) return `${Math.round(seconds * 1e6)} µs`;
  if (seconds < 1) return `${round(seconds * 1e3)} ms`;
  return seconds < 120 ? `${round(seconds)} s` : formatAge(seconds);
}

/** Formats a duration in whole units, for values that change at every refresh. */
export function formatAge(seconds: number): string {
  if (seconds < 120) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} d`;
}

/** Turns a code such as never_stored into words. */
export const formatCode = (code: string): string => code.replaceAll("_", " ");

const BLOCK_STATES: Record<string, string> = { owned: "in use", leased: "being read" };
export const formatBlockState = (state: string): string => BLOCK_STATES[state] ?? state;

/** Makes a sentence of a message from the router. A leading name such as prefill-0 keeps its case. */
export function formatSentence(text: string): string {
  return `${text.replace(/^[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase())}${/[.?!]$/.test(text) ? "" : "."}`;
}
