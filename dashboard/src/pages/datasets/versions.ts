type Version = { project: string; name: string };

/** Return the newest version of each dataset. This relies on the API's order: by project, name and version number. */
export const newestOf = <T extends Version>(versions: readonly T[]) =>
  versions.filter((one, i) => versions[i + 1]?.name !== one.name || versions[i + 1]?.project !== one.project);

/** Return the versions whose reference, project or URL contains `text`, ignoring case. */
export function matching<T extends Version & { reference: string; url: string }>(versions: readonly T[], text: string) {
  const wanted = text.trim().toLowerCase();
  return versions.filter((one) =>
    [one.reference, one.project, one.url].some((it) => it.toLowerCase().includes(wanted)),
  );
}
