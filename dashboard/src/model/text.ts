const STEERS = /(?![\t\n])[\p{Cc}\p{Bidi_Control}\u2028\u2029\u206a-\u206f\ufff9-\ufffb]/gu;

/** With a mark in place of control characters, and of those that change the order in which others are shown. */
export const visible = (text: string) => text.replaceAll("\r\n", "\n").replace(STEERS, "\ufffd");

/** Compares so that "node-2" comes before "node-10". */
export const inNaturalOrder = new Intl.Collator("en", { numeric: true }).compare;
