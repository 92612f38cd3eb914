type Version = { project: string; name: string };

/** The last version of each dataset. The API lists them by project, name and number. */
export const newestOf = <T extends Version>(versions: readonly T[]) =>
  versions.filter((one, i) => versions[i + 1]?.name !== one.name || versions[i + 1]?.project !== one.project);

/** Those whose reference, project or place holds the text, in any case. */
export function matching<T extends Version & { reference: string; url: string }>(versions: readonly T[], text: string) {
  const wanted = text.trim().toLowerCase();
  return versions.filter((one) =>
    [one.reference, one.project, one.url].some((it) => it.toLowerCase().includes(wanted)),
  );
}
