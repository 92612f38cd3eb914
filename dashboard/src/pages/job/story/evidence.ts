// Groups the lines of a verdict's evidence into paragraphs and quotations.

const INDENT = "  ";

export interface Paragraph {
  /** The number of the paragraph's first line. */
  line: number;
  text: string;
  isQuoted: boolean;
}

/** Return a paragraph for each sentence, and one for each run of indented lines, without their indent. */
export function paragraphsOf(evidence: readonly string[]): Paragraph[] {
  const paragraphs: Paragraph[] = [];
  evidence.forEach((whole, line) => {
    const [isQuoted, last] = [whole.startsWith(INDENT), paragraphs.at(-1)];
    const text = isQuoted ? whole.slice(INDENT.length) : whole;
    if (isQuoted && last?.isQuoted) last.text += `\n${text}`;
    else paragraphs.push({ line, text, isQuoted });
  });
  return paragraphs;
}
