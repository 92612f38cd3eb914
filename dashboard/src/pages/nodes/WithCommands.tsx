/** A message from the API, with its quoted `distroml` commands rendered as code. */
export function WithCommands({ text }: { text: string }) {
  const parts = text.split(/'(distroml [^']+)'/).map((part, place) => ({ part, place }));
  return parts.map(({ part, place }) => (place % 2 ? <code key={place}>{part}</code> : part));
}
