import { type ReactNode, useLayoutEffect, useRef, useState } from "react";
import { createPortal } from "react-dom";
import { Form, type FormProps } from "./Form";
import styles from "./ui.module.css";

/** A modal dialog, open while it is rendered. The browser traps the focus in it, and restores it afterwards. */
export function Dialog({ title, onClose, children }: { title: string; onClose(): void; children: ReactNode }) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    return () => dialog?.close();
  }, []);
  return createPortal(
    <dialog
      ref={element}
      className={styles.dialog}
      aria-label={title}
      onClose={(event) => event.target === element.current && !element.current?.open && onClose()}
    >
      <div className="stack">
        <h2>{title}</h2>
        {children}
      </div>
    </dialog>,
    document.body,
  );
}

interface ActionProps<T> extends Omit<FormProps<T>, "onCancel"> {
  /** The text of the button that opens the dialog. */
  label: string;
  /** The button's name for screen readers, for tables that have such a button in each row. */
  ariaLabel?: string;
  title: string;
  primary?: boolean;
  disabled?: boolean;
}

/** A button that opens a confirmation dialog. Its children are the dialog's text and fields. */
export function Action<T>({ label, ariaLabel, title, primary, disabled, onDone, ...form }: ActionProps<T>) {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  const look = form.danger ? "danger" : primary ? "primary" : undefined;
  return (
    <>
      <button type="button" className={look} aria-label={ariaLabel} disabled={disabled} onClick={() => setOpen(true)}>
        {label}
      </button>
      {isOpen && (
        <Dialog title={title} onClose={close}>
          <Form
            {...form}
            onCancel={close}
            onDone={(result) => {
              close();
              onDone?.(result);
            }}
          />
        </Dialog>
      )}
    </>
  );
}
