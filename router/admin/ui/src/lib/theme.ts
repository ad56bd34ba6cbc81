import { createPersistentStore, Store } from "./store";

export type Theme = "light" | "dark";

const system = matchMedia("(prefers-color-scheme: dark)");
const preference = createPersistentStore("localStorage", "kvferry.theme");
const colors = new Map<string, string>();
export const theme = new Store<Theme>("light");

function applyTheme(): void {
  const name = (preference.value ? preference.value === "dark" : system.matches) ? "dark" : "light";
  document.documentElement.dataset.theme = name;
  colors.clear();
  theme.set(name);
}

applyTheme();
system.addEventListener("change", applyTheme);
preference.subscribe(applyTheme);

/** Switches the theme. Switching back to the system's theme follows the system again. */
export function toggleTheme(): void {
  const next = theme.value === "dark" ? "light" : "dark";
  preference.set((next === "dark") === system.matches ? "" : next);
}

/** Returns the value of a color variable in theme.css, for drawing on a canvas. */
export function resolveColor(name: string): string {
  const color = colors.get(name) ?? getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
  colors.set(name, color);
  return color;
}
