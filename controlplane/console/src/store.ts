// State that several components share.

import { useEffect, useState } from "preact/hooks";

export class Store<T> {
  #value: T;
  readonly #listeners = new Set<(value: T) => void>();

  constructor(value: T) {
    this.#value = value;
  }

  get value(): T {
    return this.#value;
  }

  set value(value: T) {
    this.#value = value;
    for (const listener of this.#listeners) listener(value);
  }

  /** Returns a function that ends the subscription. */
  subscribe(listener: (value: T) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }
}

/** The value of a store. The component renders again when it changes. */
export function useStore<T>(store: Store<T>): T {
  const [, setSeen] = useState(store.value);
  useEffect(() => {
    setSeen(store.value);
    return store.subscribe(setSeen);
  }, [store]);
  return store.value;
}

/** A store whose text survives a reload, unless the browser forbids storage. */
export function persistentStore(storage: "localStorage" | "sessionStorage", key: string) {
  const store = new Store("");
  try {
    store.value = window[storage].getItem(key) ?? "";
    store.subscribe((value) => window[storage].setItem(key, value));
  } catch {
    // The value then lasts as long as the page.
  }
  return store;
}
