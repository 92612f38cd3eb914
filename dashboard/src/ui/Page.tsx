import { type ReactNode, useEffect } from "react";

interface Props {
  title: string;
  /** The content beside the heading, such as a status. */
  badge?: ReactNode;
  actions?: ReactNode;
  /** The text after the title in the browser's tab. */
  state?: string;
  children: ReactNode;
}

export function Page({ title, badge, actions, state, children }: Props) {
  useEffect(() => {
    document.title = [title, state, "DistroML"].filter(Boolean).join(" · ");
  }, [title, state]);
  return (
    <div className="stack">
      <div className="row">
        <h1>{title}</h1>
        {badge}
        <span className="grow" />
        {actions}
      </div>
      {children}
    </div>
  );
}
