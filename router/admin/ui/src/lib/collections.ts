export const sum = <T>(items: readonly T[], get: (item: T) => number): number =>
  items.reduce((total, item) => total + get(item), 0);
export const unique = <T>(items: readonly T[]): T[] => [...new Set(items)];
export const clamp = (value: number, min: number, max: number): number => Math.max(min, Math.min(max, value));

/** Orders names naturally, so that node-2 comes before node-10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

export function matchesFilter(filter: string | undefined, ...fields: string[]): boolean {
  const wanted = (filter ?? "").trim().toLowerCase();
  return fields.some((field) => field.toLowerCase().includes(wanted));
}
