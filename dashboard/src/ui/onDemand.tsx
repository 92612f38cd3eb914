import { type ComponentType, useEffect, useState } from "react";

/**
 * Return a component whose code is loaded when it is first rendered. React's `lazy` needs Suspense, which delays
 * content by 300 ms once it has shown its fallback; a job's tab would wait for that twice before fetching its data.
 */
export function onDemand<Props extends object>(load: () => Promise<{ default: ComponentType<Props> }>) {
  let loaded: ComponentType<Props> | undefined;
  const get = async () => {
    loaded ??= (await load()).default;
    return loaded;
  };
  // biome-ignore lint/correctness/noComponentHookFactories: like `lazy`, it is called once, at the top of a module
  function OnDemand(props: Props) {
    const [{ Component, error }, setOutcome] = useState<{ Component?: ComponentType<Props>; error?: unknown }>({
      Component: loaded,
    });
    useEffect(() => {
      if (Component) return;
      get().then(
        (Component) => setOutcome({ Component }),
        (error) => setOutcome({ error }),
      );
    }, [Component]);
    if (error) throw error;
    return Component ? <Component {...props} /> : <div aria-busy="true" />;
  }
  /** Start loading the code early, while something else is pending. A failure is reported only on rendering. */
  OnDemand.preload = () => void get().catch(() => {});
  return OnDemand;
}
