import { Component, type ReactNode } from "react";
import { messageOf } from "@/api/errors";
import { IS_REPORT } from "@/model/setting";
import { Page } from "@/ui/Page";

type Props = { resetKey: string; children: ReactNode };
type State = { resetKey?: string; message: string | null };

/** An error boundary that keeps the header usable if a page fails, as when an outage or upgrade removes its script. */
export class CrashBoundary extends Component<Props, State> {
  override state: State = { message: null };

  static getDerivedStateFromError = (error: unknown) => ({ message: messageOf(error) });

  static getDerivedStateFromProps = ({ resetKey }: Props, state: State) =>
    resetKey === state.resetKey ? null : { resetKey, message: null };

  override render() {
    if (this.state.message === null) return this.props.children;
    return (
      <Page title="This page cannot be shown">
        <p role="alert">
          {!IS_REPORT && "The node may be down or have been upgraded. "}The error was: {this.state.message}
        </p>
        <div>
          <button type="button" onClick={() => location.reload()}>
            Reload
          </button>
        </div>
      </Page>
    );
  }
}
