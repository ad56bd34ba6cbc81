import type { ComponentChildren } from "preact";

export type Tone = "good" | "warn" | "bad" | "info" | "neutral";

interface Parent {
  children?: ComponentChildren;
}

export function Panel({
  title,
  note,
  tools,
  children,
}: Parent & { title: string; note?: ComponentChildren; tools?: ComponentChildren }) {
  return (
    <section class="panel" aria-label={title}>
      <header>
        <h2>{title}</h2>
        {note && <div class="muted">{note}</div>}
        {tools && <div class="tools">{tools}</div>}
      </header>
      {children}
    </section>
  );
}

export function Badge({ tone = "neutral", children }: Parent & { tone?: Tone }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

export function Notice({ tone, children }: Parent & { tone: Tone }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

export function Empty({ title, children }: Parent & { title: string }) {
  return (
    <div class="empty">
      <strong>{title}</strong>
      {children && <p>{children}</p>}
    </div>
  );
}

/** Shows a name of any length on one line, with the full text as a tooltip. */
export function Name({ text }: { text: string }) {
  return (
    <bdi class="name" title={text}>
      {text}
    </bdi>
  );
}

export function Swatch({ color }: { color: string }) {
  return <i class="swatch" style={{ background: `var(--${color})` }} />;
}

export interface LegendEntry {
  label: string;
  color: string;
}

export function Legend({ entries }: { entries: readonly LegendEntry[] }) {
  return (
    <ul class="legend">
      {entries.map(({ label, color }) => (
        <li key={label}>
          <Swatch color={color} />
          <Name text={label} />
        </li>
      ))}
    </ul>
  );
}

/** Draws a fraction as a bar. It is decorative, so the value must also appear as text. */
export function Meter({ fraction, color = "cached" }: { fraction: number; color?: string }) {
  return (
    <span class="meter">
      {fraction > 0 && <i style={{ width: `${Math.min(fraction, 1) * 100}%`, background: `var(--${color})` }} />}
    </span>
  );
}

export function Stat({ label, detail, children }: Parent & { label: string; detail?: ComponentChildren }) {
  return (
    <div class="stat">
      <dt>{label}</dt>
      <dd>
        <strong>{children}</strong> <span class="muted">{detail}</span>
      </dd>
    </div>
  );
}

export function Fact({ label, children }: Parent & { label: string }) {
  return (
    <div>
      <dt>{label}</dt>
      <dd>{children}</dd>
    </div>
  );
}

/** Like `Name`, but a long one loses its start, because the names of a Deployment's pods differ only at the end. */
export function NodeName({ text }: { text: string }) {
  return (
    <span class="name" dir="rtl" title={text}>
      <bdi dir="ltr">{text}</bdi>
    </span>
  );
}
