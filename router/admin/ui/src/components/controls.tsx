import { setParams, useParams } from "../lib/route";

const ICONS = {
  search: "M7 12A5 5 0 1 0 7 2a5 5 0 0 0 0 10Zm3.7-1.3L14 14",
  close: "m4 4 8 8m0-8-8 8",
  pause: "M5.5 3.5v9m5-9v9",
  play: "M5 3v10l8-5Z",
  theme: "M13.5 9.5a5.8 5.8 0 1 1-7-7 5 5 0 0 0 7 7Z",
  help: "M5.5 5.5a2.5 2.5 0 1 1 3.7 2.2C8.4 8.2 8 8.7 8 10m0 3v.1",
  lock: "M3.5 7.5h9v6h-9Zm2 0V5a2.5 2.5 0 0 1 5 0v2.5",
  unlock: "M3.5 7.5h9v6h-9Zm2 0V4.5a2.5 2.5 0 0 1 5-.5",
  plus: "M3 8h10M8 3v10",
  minus: "M3 8h10",
  left: "M10 3 5 8l5 5",
  right: "m6 3 5 5-5 5",
};

export function Icon({ name }: { name: keyof typeof ICONS }) {
  return (
    <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
      <path d={ICONS[name]} />
    </svg>
  );
}

export function IconButton({
  icon,
  label,
  ...rest
}: {
  icon: keyof typeof ICONS;
  label: string;
  disabled?: boolean;
  onClick: () => void;
}) {
  return (
    <button type="button" class="icon-button" aria-label={label} title={label} {...rest}>
      <Icon name={icon} />
    </button>
  );
}

/** A row of exclusive buttons that sets the URL parameter `param`. `options` maps values to labels. */
export function Segmented({
  label,
  param,
  options,
  value,
}: {
  label: string;
  param: string;
  options: Record<string, string>;
  value: string;
}) {
  return (
    <fieldset class="segmented" aria-label={label}>
      {Object.entries(options).map(([option, text]) => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => setParams({ [param]: option })}>
          {text}
        </button>
      ))}
    </fieldset>
  );
}

/** A drop-down list that sets the URL parameter `param`. `options` has pairs of a value and its label. */
export function Select({ label, param, options }: { label: string; param: string; options: [string, string][] }) {
  const value = useParams()[param] ?? "";
  const isListed = options.some(([option]) => option === value);
  return (
    <select aria-label={label} value={value} onChange={(event) => setParams({ [param]: event.currentTarget.value })}>
      {options.map(([option, text]) => (
        <option key={option} value={option}>
          {text}
        </option>
      ))}
      {!isListed && <option value={value}>{value}</option>}
    </select>
  );
}

/** A text box that sets the URL parameter `param`. */
export function Filter({ label, param = "filter" }: { label: string; param?: string }) {
  const value = useParams()[param] ?? "";
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      value={value}
      onInput={(event) => setParams({ [param]: event.currentTarget.value })}
    />
  );
}

export function Pager({ label, onPrevious, onNext }: { label: string; onPrevious?: () => void; onNext?: () => void }) {
  if (!onPrevious && !onNext) return null;
  return (
    <div class="pager">
      <span class="muted">{label}</span>
      <IconButton icon="left" label="Previous page" disabled={!onPrevious} onClick={() => onPrevious?.()} />
      <IconButton icon="right" label="Next page" disabled={!onNext} onClick={() => onNext?.()} />
    </div>
  );
}

/** A checkbox that sets the URL parameter `param`. */
export function Toggle({ label, param }: { label: string; param: string }) {
  const isOn = Boolean(useParams()[param]);
  return (
    <label class="row">
      <input type="checkbox" checked={isOn} onChange={() => setParams({ [param]: isOn ? "" : "1" })} />
      {label}
    </label>
  );
}

/** Shows a filter that a link has set, as a button that removes it. */
export function ActiveFilter({ param }: { param: string }) {
  const value = useParams()[param];
  return value ? (
    <button type="button" class="info" title="Remove this filter" onClick={() => setParams({ [param]: "" })}>
      {param}: {value}
      <Icon name="close" />
    </button>
  ) : null;
}
