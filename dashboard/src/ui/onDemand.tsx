import { type ComponentType, useEffect, useState } from "react";

/**
 * A component whose script is loaded when it is first shown. React's own `lazy` needs Suspense, which holds content back
 * for 300 ms once it has shown its fallback; a job's tab would wait for that twice before it asks for its data.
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
  /** Loads it while something else is still awaited. A failure is reported when it is shown. */
  OnDemand.preload = () => void get().catch(() => {});
  return OnDemand;
}
