import { useEffect, useRef, useState } from "react";
import { Dialog } from "@/ui/Dialog";
import { Field } from "@/ui/Form";

interface Props {
  title: string;
  secret: string;
  hint: string;
  onClose(): void;
}

/** A dialog that shows a secret, selected and ready to be copied. */
export function Secret({ title, secret, hint, onClose }: Props) {
  const field = useRef<HTMLTextAreaElement>(null);
  const [outcome, setOutcome] = useState("");
  useEffect(() => field.current?.select(), []);

  async function copy() {
    field.current?.select();
    try {
      await navigator.clipboard.writeText(secret);
      setOutcome("Copied.");
    } catch {
      setOutcome("Press Ctrl+C or ⌘C to copy it."); // without HTTPS, pages get no clipboard
    }
  }
  return (
    <Dialog title={title} onClose={onClose}>
      <Field label="Secret" hint={hint}>
        {(control) => (
          <textarea {...control} ref={field} className="mono" rows={3} value={secret} readOnly spellCheck={false} />
        )}
      </Field>
      <div className="row">
        <button type="button" onClick={copy}>
          Copy
        </button>
        <span className="soft grow" role="status">
          {outcome}
        </span>
        <button type="button" className="primary" onClick={onClose}>
          Done
        </button>
      </div>
    </Dialog>
  );
}
