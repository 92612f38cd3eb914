import { type ComponentType, useEffect, useState } from "react";

/**
 * A component whose script is loaded when it is first shown. React's own `lazy` needs Suspense, which holds content back
 * for 300 ms once it has shown its fallback; a job's tab would wait for that twice before it asks for its data.
 */
export function onDemand<Props extends object>(load: () => Promise<{ default: ComponentType<Props> }>) {
  let loaded: ComponentType<Props> | undefined;
  // biome-ignore lint/correctness/noComponentHookFactories: like `lazy`, it is called once, at the top of a module
  return function OnDemand(props: Props) {
    const [{ Component, error }, setOutcome] = useState<{ Component?: ComponentType<Props>; error?: unknown }>({
      Component: loaded,
    });
    useEffect(() => {
      if (Component) return;
      load().then(
        (module) => {
          loaded = module.default;
          setOutcome({ Component: loaded });
        },
        (error) => setOutcome({ error }),
      );
    }, [Component]);
    if (error) throw error;
    return Component ? <Component {...props} /> : <div aria-busy="true" />;
  };
}
