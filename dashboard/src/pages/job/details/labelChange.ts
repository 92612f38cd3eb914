export interface Labels {
  tags: ReadonlyMap<string, string>;
  group: string;
  notes: string;
}

/** Return a patch of only the edited labels, so that others' concurrent changes survive. Null removes a tag. */
export function labelChange(before: Labels, after: Labels) {
  const removed = [...before.tags.keys()].filter((name) => !after.tags.has(name)).map((name) => [name, null] as const);
  const written = [...after.tags].filter(([name, value]) => before.tags.get(name) !== value);
  return {
    tags: Object.fromEntries<string | null>([...removed, ...written]),
    ...(after.group !== before.group && { group: after.group }),
    ...(after.notes !== before.notes && { notes: after.notes }),
  };
}
