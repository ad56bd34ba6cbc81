/** The stages of TTFT in their order, with their colors. */
export const TTFT_STAGES = {
  parse: "category-7",
  lookup: "category-3",
  queue: "other",
  retry: "category-4",
  tokenize: "category-6",
  prefill: "category-0",
  link_queue: "category-5",
  transfer: "category-1",
  decode: "category-2",
};
