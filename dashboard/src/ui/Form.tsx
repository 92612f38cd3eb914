import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useId } from "react";
import { refreshAll } from "@/api/queries";
import { Problem } from "./Notice";
import styles from "./ui.module.css";

export interface FormProps<T> {
  /** The text of the button that submits. */
  confirm: string;
  danger?: boolean;
  submit(values: FormData): Promise<T>;
  onDone?(result: T): void;
  /** The handler of the Back button, which is shown only if this is set. */
  onCancel?(): void;
  children?: ReactNode;
}

/**
 * A form that allows one submission at a time. A failure shows the error and keeps the input.
 * A success refetches the page's data.
 */
export function Form<T>({ confirm, danger, submit, onDone, onCancel, children }: FormProps<T>) {
  const mutation = useMutation({
    mutationFn: submit,
    gcTime: 0, // the values may hold a secret
    onSuccess(result) {
      onDone?.(result);
      void refreshAll();
    },
  });
  return (
    <form
      className="stack"
      aria-busy={mutation.isPending}
      onSubmit={(event) => {
        event.preventDefault();
        event.stopPropagation();
        if (!mutation.isPending) mutation.mutate(new FormData(event.currentTarget));
      }}
    >
      {children}
      <Problem error={mutation.error} />
      <div className="row">
        <span className="grow" />
        {onCancel && (
          <button type="button" onClick={onCancel}>
            Back
          </button>
        )}
        <button type="submit" className={danger ? "danger" : "primary"}>
          {confirm}
        </button>
      </div>
    </form>
  );
}

interface FieldProps {
  label: string;
  hint?: ReactNode;
  /** Render the input control, which must spread `control` into its props. */
  children(control: { id: string; "aria-describedby": string | undefined }): ReactNode;
}

export function Field({ label, hint, children }: FieldProps) {
  const id = useId();
  return (
    <div className={styles.field}>
      <label htmlFor={id}>{label}</label>
      {children({ id, "aria-describedby": hint ? `${id}-hint` : undefined })}
      {hint && (
        <div id={`${id}-hint`} className="small soft">
          {hint}
        </div>
      )}
    </div>
  );
}

/** A layout that puts short fields side by side. */
export function FieldPairs({ children }: { children: ReactNode }) {
  return <div className={styles.pairs}>{children}</div>;
}

/** Return the trimmed text of a form field. */
export const textOf = (values: FormData, name: string) => String(values.get(name) ?? "").trim();
