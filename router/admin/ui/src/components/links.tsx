import { MISSING, shortenKey } from "../lib/format";
import { linkTo } from "../lib/route";
import { NodeName } from "./basics";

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
