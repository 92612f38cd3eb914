// All JSX is compiled against this folder (vite.config.ts), so that no page can forget to call `visible`. Without it,
// control characters could make one file name or tag look like another.

import { type ElementType, Fragment } from "react";
import { visible } from "@/model/text";

function marked(children: unknown): unknown {
  if (typeof children === "string") return visible(children);
  return Array.isArray(children) ? children.map(marked) : children;
}

/** Wrap one of React's element factories so that it applies `visible` to text children. */
export function marking<Rest extends unknown[], Made>(
  make: (type: ElementType, props: unknown, ...rest: Rest) => Made,
) {
  return (type: ElementType, props: { children?: unknown }, ...rest: Rest): Made => {
    const showsText = (typeof type === "string" || type === Fragment) && props.children != null;
    return make(type, showsText ? { ...props, children: marked(props.children) } : props, ...rest);
  };
}
