import { NavLink } from "react-router";
import styles from "./ui.module.css";

/** A tab bar that links to the parts of a page, each with its own URL. */
export function Tabs({ label, tabs }: { label: string; tabs: readonly (readonly [path: string, name: string])[] }) {
  return (
    <nav className={styles.tabs} aria-label={label}>
      {tabs.map(([path, name]) => (
        <NavLink key={path} to={path} end>
          {name}
        </NavLink>
      ))}
    </nav>
  );
}

interface ChoiceProps<T> {
  label: string;
  options: readonly (readonly [value: T, name: string])[];
  value: T;
  onChange(value: T): void;
}

/** A row of buttons for selecting one of a few options. */
export function Choice<T extends string>({ label, options, value, onChange }: ChoiceProps<T>) {
  return (
    <fieldset className={styles.choice} aria-label={label}>
      {options.map(([option, name]) => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => onChange(option)}>
          {name}
        </button>
      ))}
    </fieldset>
  );
}
