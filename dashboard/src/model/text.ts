const STEERS = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\u2028\u2029\u206a-\u206f\ufff9-\ufffb]/gu;

/** Replace control characters, including bidi controls that reorder text, with U+FFFD. Keep tabs and newlines. */
export const visible = (text: string) => text.replaceAll("\r\n", "\n").replace(STEERS, "\ufffd");

/** Compare strings so that "node-2" comes before "node-10". */
export const inNaturalOrder = new Intl.Collator("en", { numeric: true }).compare;
