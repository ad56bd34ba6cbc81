import { ApiError, call, toApiError } from "../../api/client";
import type { LocatePrefixResponse, PrefixQuery } from "../../api/schema";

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

const TOKEN_LIST = /^\[?[\s,]*\d[\d\s,]*\]?$/;

export const hasBlocks = (located: LocatePrefixResponse): boolean => located.matches.some(({ tiers }) => tiers.length > 0);

/** Returns what the input could be, most likely first. */
function guessKinds(input: string, isAdmin: boolean): Exclude<Kind, "auto">[] {
  if (/^(0x)?[\da-f]{8,64}$/i.test(input)) return isAdmin ? ["key", "request"] : ["request"];
  if (TOKEN_LIST.test(input)) return ["tokens", "text"];
  return /^[!-~]{1,128}$/.test(input) ? ["request", "text"] : ["text", "chat"];
}

/** Returns the queries to try for the input. `scope` holds the model, tenant and salt. */
export function parseSearch(text: string, kind: Kind, scope: Search, isAdmin: boolean): Search[] {
  const input = text.trim();
  if (kind === "tokens" && !TOKEN_LIST.test(input))
    throw new ApiError(400, "Token IDs must be integers separated by commas or spaces.");
  const searches = {
    text: { ...scope, text },
    chat: { ...scope, text, chat: true },
    tokens: { ...scope, tokenIds: input.match(/\d+/g)?.map(Number) },
    key: { key: input.toLowerCase().replace(/^0x/, "") },
    request: { requestId: input },
  };
  return (kind === "auto" ? guessKinds(input, isAdmin) : [kind]).map((each) => searches[each]);
}

/** Returns the first query that finds blocks. If none does, returns the first query, or throws its error. */
export async function resolveSearch(candidates: Search[]): Promise<Search | undefined> {
  const results = [];
  for (const prefix of candidates) {
    const result = await call("LocatePrefix", { prefix }).then(hasBlocks, toApiError);
    if (result === true) return prefix;
    results.push(result);
  }
  if (results[0]) throw results[0];
  return candidates[0];
}
