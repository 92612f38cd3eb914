// All JSX is compiled against this folder (vite.config.ts), so that no page can forget `visible`: without it, a file
// or a tag could pass for another.

import { type ElementType, Fragment } from "react";
import { visible } from "@/model/text";

function marked(children: unknown): unknown {
  if (typeof children === "string") return visible(children);
  return Array.isArray(children) ? children.map(marked) : children;
}

/** One of React's functions that make an element, with `visible` applied to the text that it shows. */
export function marking<Rest extends unknown[], Made>(
  make: (type: ElementType, props: unknown, ...rest: Rest) => Made,
) {
  return (type: ElementType, props: { children?: unknown }, ...rest: Rest): Made => {
    const showsText = (typeof type === "string" || type === Fragment) && props.children != null;
    return make(type, showsText ? { ...props, children: marked(props.children) } : props, ...rest);
  };
}
