import { MISSING, shortenKey } from "../lib/format";
import { linkTo } from "../lib/route";
import { NodeName } from "./basics";

const MAX_NAMES = 3;

export function InstanceLink({ name }: { name: string }) {
  return name ? (
    <a href={linkTo("placement", { instance: name })}>
      <NodeName text={name} />
    </a>
  ) : (
    MISSING
  );
}

export function PrefixLink({ blockKey }: { blockKey: string }) {
  return (
    <a href={linkTo("placement", { prefix: blockKey })} title={blockKey}>
      <code>{shortenKey(blockKey)}</code>
    </a>
  );
}

/** Lists instances, folded if there are more than a few. */
export function InstanceLinks({ names }: { names: string[] }) {
  const links = names.map((name) => (
    <div key={name}>
      <InstanceLink name={name} />
    </div>
  ));
  if (links.length <= MAX_NAMES) return <>{links}</>;
  return (
    <details>
      <summary>{links.length} instances</summary>
      {links}
    </details>
  );
}
