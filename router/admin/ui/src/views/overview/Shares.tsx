import type { ComponentChildren } from "preact";
import type { TokenShare } from "../../api/schema";
import { Meter } from "../../components/basics";
import { type Column, Table } from "../../components/Table";
import { sum } from "../../lib/collections";
import { formatCode, formatCount, formatDuration, formatPercent, MISSING } from "../../lib/format";

export const countTokens = (shares: TokenShare[]): number => sum(shares, (share) => Number(share.numTokens));

/** Formats the shares' prefill time, which is unknown until an instance has been timed. */
export function formatTotalTime(shares: TokenShare[]): string {
  const seconds = sum(shares, (share) => share.seconds ?? 0);
  return seconds === 0 && countTokens(shares) > 0 ? MISSING : formatDuration(seconds);
}

interface Props {
  title: string;
  shares: TokenShare[];
  /** The number of tokens that a full bar stands for. */
  total: number;
  color: string;
  labels?: Record<string, string>;
  hasDescriptions?: boolean;
  empty?: ComponentChildren;
}

/** Lists tokens and their prefill time, by source or by cause. */
export function Shares({ title, shares, total, color, labels, hasDescriptions, empty }: Props) {
  const columns: Column<TokenShare>[] = [
    { title, render: ({ name, description }) => <span title={description}>{labels?.[name] ?? formatCode(name)}</span> },
    {
      title: "Share",
      render: ({ numTokens }) => (
        <span class="gauge">
          <Meter fraction={Number(numTokens) / total} color={color} />
          {formatPercent(Number(numTokens) / total)}
        </span>
      ),
    },
    { title: "Tokens", kind: "number", render: ({ numTokens }) => formatCount(Number(numTokens)) },
    { title: "Prefill time", kind: "number", render: (share) => formatTotalTime([share]) },
  ];
  if (hasDescriptions) columns.push({ title: "Meaning", kind: "text", render: ({ description }) => description });
  return <Table columns={columns} rows={shares} getKey={({ name }) => name} empty={empty} pageSize={shares.length} />;
}
