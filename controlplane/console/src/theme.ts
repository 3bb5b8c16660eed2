// The colour theme: the user's choice, or else that of the system.

import { persistentStore, Store } from "./store";

const chosen = persistentStore("localStorage", "corelane.theme");
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

export const theme = new Store<"light" | "dark">("light");

function apply() {
  const isDark = chosen.value ? chosen.value === "dark" : prefersDark.matches;
  document.documentElement.dataset.theme = isDark ? "dark" : "light";
  theme.value = isDark ? "dark" : "light";
}

export function toggleTheme() {
  chosen.value = theme.value === "dark" ? "light" : "dark";
}

chosen.subscribe(apply);
prefersDark.addEventListener("change", apply);
apply();
