// Buttons that change something, and the message with their result.

import { useEffect, useState } from "preact/hooks";
import type { ApiError } from "../api/client";
import { refresh } from "../api/poll";
import { cluster } from "../model/cluster";
import { Store, useStore } from "../store";
import { whenSignedIn } from "./sign-in";

const SUCCESS_VISIBLE_MS = 5_000;

const toast = new Store<{ tone: "good" | "bad"; text: string } | undefined>(undefined);

/** Runs an action that returns a message, and shows the message or the error. */
export async function perform(action: () => Promise<string>) {
  try {
    toast.value = { tone: "good", text: await action() };
  } catch (thrown) {
    const { status, message } = thrown as ApiError;
    toast.value = { tone: "bad", text: status === 0 ? `${message} The action may still take effect.` : message };
  }
  refresh();
}

interface ActionButtonProps {
  label: string;
  primary?: boolean;
  onAction: () => Promise<void> | void;
}

/** Asks for the token first if there is none. It is disabled for the role `read`. */
export function ActionButton({ label, primary, onAction }: ActionButtonProps) {
  const [isBusy, setBusy] = useState(false);
  const isReader = useStore(cluster).data?.user.role === "read";
  const run = async () => {
    setBusy(true);
    await onAction();
    setBusy(false);
  };
  return (
    <button
      type="button"
      class={primary ? "primary" : undefined}
      disabled={isReader}
      aria-busy={isBusy}
      title={isReader ? "This needs the role write" : undefined}
      onClick={() => isBusy || whenSignedIn(run)}
    >
      {label}
    </button>
  );
}

/** An error stays until it is dismissed. */
export function Toast() {
  const current = useStore(toast);
  useEffect(() => {
    const timer = current?.tone === "good" ? setTimeout(() => (toast.value = undefined), SUCCESS_VISIBLE_MS) : undefined;
    return () => clearTimeout(timer);
  }, [current]);
  return (
    <div class="toast" aria-live="polite">
      {current && (
        <div class={`notice ${current.tone}`}>
          <span>{current.text}</span>
          <button type="button" onClick={() => (toast.value = undefined)}>
            Dismiss
          </button>
        </div>
      )}
    </div>
  );
}
