// Asks for the token that actions need.

import { useState } from "preact/hooks";
import { type ApiError, request, token } from "../api/client";
import { useQuery } from "../api/poll";
import type { User } from "../api/types";
import { cluster } from "../model/cluster";
import { Store, useStore } from "../store";
import { Dialog } from "./dialog";

/** While the dialog is open: the action that continues after a successful sign-in. */
const prompt = new Store<{ onSignedIn?: () => void } | undefined>(undefined);

/** Runs `action` now, or after the user has signed in. */
export function whenSignedIn(action: () => void) {
  if (cluster.value.data?.user.role) action();
  else prompt.value = { onSignedIn: action };
}

export function SignInButton({ label = "Sign in" }: { label?: string }) {
  return (
    <button type="button" onClick={() => (prompt.value = {})}>
      {label}
    </button>
  );
}

async function isValid(bearer: string): Promise<boolean> {
  if (!/^[ -~]+$/.test(bearer)) return false;
  try {
    return (await request<User>("user", { bearer })).role !== null;
  } catch (error) {
    if ((error as ApiError).status === 0) throw error;
    return false;
  }
}

/** A node with `--config` names its token file only in the list of jobs. */
function useTokenFile(): string {
  const status = useStore(cluster).data?.status;
  const jobs = useQuery<{ tokenFile?: string }>(status && !status.tokenFile ? "jobs?limit=0" : undefined, { intervalMs: 0 });
  return status?.tokenFile ?? jobs.data?.tokenFile ?? "DATA_DIR/admin.token";
}

function SignInForm({ onSignedIn }: { onSignedIn?: () => void }) {
  const [text, setText] = useState("");
  const [error, setError] = useState("");
  const tokenFile = useTokenFile();
  const close = () => (prompt.value = undefined);
  const submit = async () => {
    try {
      if (!(await isValid(text.trim()))) return setError("The node does not know this token.");
    } catch (thrown) {
      return setError((thrown as ApiError).message);
    }
    token.value = text.trim();
    close();
    onSignedIn?.();
  };
  return (
    <Dialog title="Sign in" submitLabel="Sign in" canSubmit={text.trim() !== ""} onSubmit={submit} onClose={close}>
      <p>
        Use a token from <code>--admin-access</code>, or the one in this file on the node:
      </p>
      <pre class="snippet">{tokenFile}</pre>
      <label>
        Token
        <input type="password" autocomplete="off" autofocus value={text} onInput={(event) => setText(event.currentTarget.value)} />
      </label>
      {error && (
        <p class="text bad" role="alert">
          {error}
        </p>
      )}
      <small class="muted">The browser forgets the token when you close this tab.</small>
    </Dialog>
  );
}

export function SignInDialog() {
  const open = useStore(prompt);
  return open ? <SignInForm onSignedIn={open.onSignedIn} /> : null;
}
