import { ApiError, call, toApiError } from "../../api/client";
import type { LocatePrefixResponse, PrefixMatch, PrefixQuery } from "../../api/schema";
import { unique } from "../../lib/collections";

export type Search = Partial<PrefixQuery>;

export const SEARCH_KINDS = {
  auto: "Detect type",
  text: "Prompt",
  chat: "Chat message",
  tokens: "Token IDs",
  key: "Block key",
  request: "Request ID",
};
type Kind = keyof typeof SEARCH_KINDS;

const MAX_GUESSED_TENANTS = 8;
const TOKEN_LIST = /^\[?[\s,]*\d[\d\s,]*\]?$/;

export const hasBlocks = (located: LocatePrefixResponse): boolean => located.matches.some(({ tiers }) => tiers.length > 0);

export const countBlocks = (match: PrefixMatch): number => Math.max(0, ...match.tiers.map((each) => each.numBlocks));
export const countTokens = (matches: PrefixMatch[]): number =>
  Math.max(0, ...matches.map((each) => countBlocks(each) * each.blockTokens));

/** Returns what the input could be, most likely first. */
function guessKinds(input: string, isAdmin: boolean): Exclude<Kind, "auto">[] {
  if (/^(0x)?[\da-f]{8,64}$/i.test(input)) return isAdmin ? ["key", "request"] : ["request"];
  if (TOKEN_LIST.test(input)) return ["tokens", "text"];
  return /^[!-~]{1,128}$/.test(input) ? ["request", "text"] : ["text", "chat"];
}

/** Returns what a prompt may have been before the browser turned its line endings into LF. `pasted` is the latest paste. */
function listOriginals(text: string, pasted: string): string[] {
  const restored = text.replace(pasted.replace(/\r\n?/g, "\n"), () => pasted);
  return unique([restored, text, text.replaceAll("\n", "\r\n")]);
}

/** Returns the queries to try for the input. `scope` holds the model, tenant and salt. */
export function parseSearch(text: string, pasted: string, kind: Kind, scope: Search, isAdmin: boolean): Search[] {
  const input = text.trim();
  if (kind === "tokens" && !TOKEN_LIST.test(input))
    throw new ApiError(400, "Token IDs must be integers separated by commas or spaces.");
  const prompts = listOriginals(text, pasted).map((each) => ({ ...scope, text: each }));
  const searches: Record<Exclude<Kind, "auto">, Search[]> = {
    text: prompts,
    chat: prompts.map((each) => ({ ...each, chat: true })),
    tokens: [{ ...scope, tokenIds: input.match(/\d+/g)?.map(Number) }],
    key: [{ key: input.toLowerCase().replace(/^0x/, "") }],
    request: [{ requestId: input }],
  };
  return (kind === "auto" ? guessKinds(input, isAdmin) : [kind]).flatMap((each) => searches[each]);
}

/** Yields the candidates, and then those that name no tenant once more for each of the largest tenants. */
async function* expandTenants(candidates: Search[]): AsyncGenerator<Search> {
  yield* candidates;
  const unscoped = candidates.filter(({ tenant }) => tenant === "");
  if (unscoped.length === 0) return;
  const { tenants } = await call("ListTenants", { pageSize: MAX_GUESSED_TENANTS });
  for (const { tenant } of tenants) {
    if (tenant) yield* unscoped.map((each) => ({ ...each, tenant }));
  }
}

/** Returns the query with the longest match. If nothing matches, returns the first query, or throws its error. */
export async function resolveSearch(candidates: Search[]): Promise<Search | undefined> {
  let best: { prefix?: Search; numTokens: number; error?: ApiError } = { prefix: candidates[0], numTokens: 0 };
  for await (const prefix of expandTenants(candidates)) {
    const result = await call("LocatePrefix", { prefix }).catch(toApiError);
    if (result instanceof ApiError) {
      if (prefix === best.prefix) best.error = result;
    } else if (result.matches.some((each) => countBlocks(each) >= Math.max(each.numBlocks, 1))) {
      return prefix;
    } else if (countTokens(result.matches) > best.numTokens) {
      best = { prefix, numTokens: countTokens(result.matches) };
    }
  }
  if (best.error) throw best.error;
  return best.prefix;
}
